//! Partitions split while the other scenarios run.

use std::time::Duration;

use futures_util::future::join;
use tokio::time::sleep;

use super::backup::call;
use super::{healing, settings, watch};
use crate::error::Reason;
use crate::kv::{self, Import, Imported, Keys, Record, Write};
use crate::meta::{Command, MoveControl, Setting, SplitPhase};
use crate::raft::KeyspaceView;
use crate::request::{Attempt, Consistency, ScanQuery};
use crate::simulation::world::host::{Process, client_call};
use crate::simulation::world::rng::Rng;
use crate::simulation::{Summary, run_scenario, sim};
use crate::types::PartitionId;

const SECOND: Duration = Duration::from_secs(1);

/// Waits until this holds on some node.
async fn until(holds: &dyn Fn(&crate::meta::State) -> bool) {
    while !sim()
        .members()
        .into_iter()
        .filter_map(|node| sim().meta(node))
        .any(|meta| holds(&meta.state.borrow()))
    {
        assert!(sim().started.elapsed() < 200 * SECOND, "the split does not continue");
        sleep(SECOND / 1000).await;
    }
}

/// Splits two partitions into eight, during faults, joins and leaves, under locks and expiry or transactions and watches.
pub async fn during_faults(seed: u64) -> Summary {
    split_later(seed);
    if seed % 4 < 2 { Box::pin(run_scenario(seed)).await } else { Box::pin(watch::during_faults(seed)).await }
}

/// Makes the partitions split twice while a scenario runs.
pub fn split_later(seed: u64) {
    sim().partitions.set(8);
    sim().spawn_outside(async move {
        let rng = Rng::new(seed, "splits");
        for partitions in [4, 8] {
            sleep(rng.ms(3000, 20_000)).await;
            settings::set(&rng, Setting::Partitions, partitions).await;
        }
    });
}

/// All nodes lose power in the middle of the copy and during the switch, so that the feed has gaps. Keys are deleted in one
/// of them, and scans run all the time.
pub async fn with_lost_changes(seed: u64) {
    const KEYS: usize = 200;
    let (rng, key) = (&Rng::new(seed, "splits"), |number: usize| format!("{number:03}"));
    healing::start_nodes(3, seed.is_multiple_of(2), Duration::ZERO).await;
    let write = async |writes: Vec<Write>| {
        call(rng, async move |it, deadline| {
            it.router
                .write_batch(writes.into(), &client_call(deadline))
                .await
                .results
                .into_iter()
                .try_for_each(|it| it.map(drop))
        })
        .await;
    };
    let control = async |control| {
        call(rng, async move |it, deadline| {
            it.router.metadata.change(&Command::ControlMoves(control), deadline).await
        })
        .await
    };
    let lose_power = || {
        sim().members().into_iter().for_each(|node| sim().crash(node, true));
        sim().members().into_iter().for_each(|node| sim().start(node));
    };
    write((0..KEYS).map(|number| Write::put(key(number), vec![0; 300])).collect()).await;
    let expiring = || (0..8).map(|number| format!("~{number}"));
    write(expiring().map(|key| Write::add_with(key, 1, Some(60 * SECOND))).collect()).await;
    let expired = sleep(95 * SECOND);
    sleep(40 * SECOND).await;
    settings::set(rng, Setting::Partitions, 4).await;
    let has_copied = |node| {
        sim()
            .process(node)
            .is_some_and(|it| it.replicas.all().iter().any(|(id, it)| id.0 > 1 && it.totals.keys() > 5))
    };
    until(&|_| sim().members().into_iter().any(has_copied)).await;
    control(MoveControl::Pause).await;
    // This one revision is larger than the memory of the feed.
    let halve = |number| {
        if number % 2 == 1 { Write::delete(key(number)) } else { Write::put(key(number), vec![1; 600]) }
    };
    write((0..KEYS).map(halve).collect()).await;
    lose_power();
    let is_done = std::cell::Cell::new(false);
    let split = async {
        control(MoveControl::Resume).await;
        until(&|state| state.splits.values().any(|split| split.phase != SplitPhase::Copying)).await;
        // In some runs, the old partitions get far ahead of the new ones.
        let pause = if seed.is_multiple_of(3) { 3 * SECOND } else { rng.ms(0, 30) };
        sim().network.muted.replace(
            [2, 3].into_iter().filter(|_| pause > SECOND).map(|id| PartitionId(id).group()).collect(),
        );
        sleep(pause).await;
        lose_power();
        sleep(pause).await;
        sim().network.muted.take();
        until(&|state| state.partitions.len() == 4 && !state.is_splitting()).await;
        is_done.set(true);
    };
    let scan = async {
        let (consistency, skip) = (Consistency::Linearizable, Default::default());
        let query = ScanQuery {
            start: None,
            end: Some("~".into()),
            reverse: false,
            limit: 1000,
            keys_only: true,
            consistency,
            skip,
            snapshot: None,
        };
        while !is_done.get() {
            sleep(SECOND / 20).await;
            let query = query.clone();
            let found = call(rng, async move |it, deadline| {
                it.router.scans.scan(query, &client_call(deadline)).await
            })
            .await
            .records;
            let found = found.into_iter().map(|(key, record)| (key, record.version > 1));
            assert!(
                found.eq((0..KEYS).step_by(2).map(|number| (key(number).into(), true))),
                "keys are lost, doubled or stale"
            );
        }
    };
    join(split, scan).await;
    expired.await;
    for key in expiring() {
        let get = async move |it: Process, deadline| {
            it.router.get(key.into(), Consistency::Linearizable, &client_call(deadline)).await.result
        };
        assert_eq!(call(rng, get).await, None, "a time to live has started again");
    }
}

/// Returns a view of each replica of a partition.
fn views(partition: PartitionId) -> Vec<KeyspaceView> {
    let replicas =
        sim().members().into_iter().filter_map(|node| sim().process(node)?.replicas.replica(partition));
    replicas.map(|replica| replica.group.stale().unwrap().view().unwrap()).collect()
}

/// Returns the number of records in each replica of a partition, including those that have moved.
fn stored_keys(partition: PartitionId) -> Vec<u64> {
    views(partition).iter().map(|view| kv::verify(view, |_| true).unwrap().unwrap().keys).collect()
}

/// Returns an import that removes the first record of a closed partition, or replaces its value with one of the same size.
fn falsification(partition: PartitionId, removes: bool) -> Import {
    let view = views(partition).remove(0);
    let mut records = Vec::new();
    kv::page(&view, &Keys::default(), 1, |key, record| records.push((key, record))).unwrap();
    let (key, record) = records.remove(0);
    let wrong = Record { value: vec![1; record.value.len()].into(), ..record };
    let Imported { generation, position: after, moved } = Imported::read(&view).unwrap();
    // The position starts with a term. With another one, it is new, but has the same progress.
    let mut position = after.to_vec();
    position[7] ^= 1;
    let records = [(key, (!removes).then_some(wrong))].into();
    Import { index: 0, generation, after, position: position.into(), time: 0, records, moved }
}

/// A record of a new partition is lost or changed during the copy. The old partition keeps all its records, even through a
/// loss of power, until an operator finishes the split.
pub async fn with_wrong_copy(seed: u64) {
    const KEYS: u64 = 200;
    let rng = &Rng::new(seed, "splits");
    let child = PartitionId(2);
    let removes = seed > 2;
    healing::start_nodes(3, seed.is_multiple_of(2), Duration::ZERO).await;
    let control = async |control| {
        call(rng, async move |process, deadline| {
            match process.router.metadata.change(&Command::ControlMoves(control), deadline).await {
                Err(error) if error.reason == Reason::ClusterRefused => Ok(false),
                result => result.map(|_| true),
            }
        })
        .await
    };
    let problems = async || {
        let described = call(rng, async |process, _| process.status.peer_describe()).await;
        Vec::from_iter(described.problems.into_iter().filter(|problem| problem.reason == "SPLIT_MISMATCH"))
    };
    for number in 0..KEYS {
        let write = Write::put(number.to_string(), vec![0; 300]);
        call(rng, async move |process, deadline| {
            process.router.write(write, None, &client_call(deadline)).await.result
        })
        .await;
    }
    sleep(SECOND).await;
    let before = [0, 1].map(|id| stored_keys(PartitionId(id)));

    settings::set(rng, Setting::Partitions, 4).await;
    let has_copied = |node| Some(sim().process(node)?.replicas.replica(child)?.totals.keys() > 2);
    until(&|_| sim().members().into_iter().any(|node| has_copied(node) == Some(true))).await;
    assert!(control(MoveControl::Pause).await);
    sleep(2 * SECOND).await;
    let (parent, _) = healing::leader().unwrap().1.split_into(child).unwrap();
    let before = &before[parent.0 as usize];
    sim().expects_mismatch.set(true);
    let import = falsification(child, removes);
    call(rng, async move |process, deadline| {
        process.router.copies.import(child, import, &client_call(deadline)).await
    })
    .await;
    assert!(!control(MoveControl::FinishSplit(child)).await, "the comparison can be skipped");
    assert!(control(MoveControl::Resume).await);

    until(&|state| state.splits.get(&parent).is_some_and(|split| split.mismatch(parent).is_some())).await;
    sleep(10 * SECOND).await;
    sim().members().into_iter().for_each(|node| sim().crash(node, true));
    sim().members().into_iter().for_each(|node| sim().start(node));
    sleep(20 * SECOND).await;
    assert_eq!(stored_keys(parent), *before, "records were removed in spite of the mismatch");
    let reported = problems().await;
    assert_eq!(reported.len(), 1);
    assert_eq!(reported[0].partitions, [parent.0, child.0]);
    assert!(reported[0].fix.contains(&format!("rushkvctl moves finish-split {child}")));
    // Backups need the totals of the parent's own keys, which must not depend on the wrong copy.
    let totals = async || {
        let cut = async |process: Process, deadline| process.backups().cut(false, deadline).await;
        let states = call(rng, cut).await.partitions;
        Vec::from_iter(
            states.iter().map(|state| (state.partition, state.key_count, state.data_bytes, state.set_hash)),
        )
    };
    let during_mismatch = totals().await;

    assert!(control(MoveControl::FinishSplit(child)).await);
    until(&|state| state.partitions.len() == 4 && !state.is_splitting()).await;
    sleep(5 * SECOND).await;
    assert_eq!(problems().await, []);
    assert_eq!(totals().await, during_mismatch);
    let stored: u64 = (0..4).flat_map(|id| stored_keys(PartitionId(id))).sum();
    assert_eq!(stored, 3 * (KEYS - u64::from(removes)));
}

/// The preferred leader of a new partition fails when another node has voted for it, but has none of its entries yet.
pub async fn without_first_leader(seed: u64) {
    healing::start_nodes(3, true, Duration::ZERO).await;
    let child = |node| sim().process(node)?.replicas.replica(PartitionId(2));
    let fail = async {
        let has_voted = |node| child(node).is_some_and(|it| it.group.status().term > 0);
        until(&|_| sim().members().into_iter().all(has_voted)).await;
        let first = sim().meta(sim().members()[0]).unwrap().state.borrow().partitions[&PartitionId(2)]
            .initial_replicas[0];
        sim().crash(first.node(), true);
    };
    join(settings::set(&Rng::new(seed, "splits"), Setting::Partitions, 4), fail).await;
    until(&|_| sim().members().into_iter().filter_map(child).any(|it| it.group.leads())).await;
}

/// Writes are retried after a split. Half of them had taken effect before it.
pub async fn with_retries(seed: u64) {
    let rng = &Rng::new(seed, "splits");
    healing::start_nodes(3, true, Duration::ZERO).await;
    // The known revision is then older than a lift of the parent, too.
    crate::simulation::world::operator::set_founders(false);
    let add = async |number: u8| {
        let attempt = Some(Attempt { id: [number; 16], known_revision: 1 });
        call(rng, async move |it, deadline| {
            let written = it
                .router
                .write(Write::add(number.to_string(), 1), attempt, &client_call(deadline))
                .await
                .result;
            written.inspect_err(|error| assert_ne!(error.reason, Reason::RequestForgotten))
        })
        .await
    };
    let mut outcomes = Vec::new();
    for number in 0..16 {
        outcomes.push(add(number).await);
    }
    settings::set(rng, Setting::Partitions, 4).await;
    until(&|state| state.partitions.len() == 4 && !state.is_splitting()).await;
    for number in (0..32).chain(0..32) {
        let outcome = add(number).await;
        assert_eq!(outcome.sum, Some(1));
        assert!(outcomes.get(usize::from(number)).is_none_or(|first| *first == outcome));
    }
}
