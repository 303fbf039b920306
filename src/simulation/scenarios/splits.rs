//! Partitions split while the other scenarios run.

use std::time::Duration;

use futures_util::future::join;
use tokio::time::sleep;

use super::backup::call;
use super::{healing, settings, watch};
use crate::kv::Write;
use crate::meta::{Command, MoveControl, Setting, SplitPhase};
use crate::request::{Attempt, Consistency, ScanQuery};
use crate::simulation::world::host::Process;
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
    sim().partitions.set(8);
    sim().spawn_outside(async move {
        let rng = Rng::new(seed, "splits");
        for partitions in [4, 8] {
            sleep(rng.ms(3000, 20_000)).await;
            settings::set(&rng, Setting::Partitions, partitions).await;
        }
    });
    if seed % 4 < 2 { Box::pin(run_scenario(seed)).await } else { Box::pin(watch::during_faults(seed)).await }
}

/// All nodes lose power in the middle of the copy and during the switch, so that the feed has gaps. Keys are deleted in one
/// of them, and scans run all the time.
pub async fn with_lost_changes(seed: u64) {
    const KEYS: usize = 200;
    let (rng, key) = (&Rng::new(seed, "splits"), |number: usize| format!("{number:03}"));
    healing::start_nodes(3, seed.is_multiple_of(2), Duration::ZERO).await;
    let write = async |writes: Vec<Write>| {
        call(rng, async move |it, deadline| {
            it.router.write_batch(writes, deadline).await.into_iter().try_for_each(|it| it.map(drop))
        })
        .await;
    };
    let control = async |control| {
        call(rng, async move |it, deadline| it.router.change(&Command::ControlMoves(control), deadline).await)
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
        };
        while !is_done.get() {
            sleep(SECOND / 20).await;
            let query = query.clone();
            let found =
                call(rng, async move |it, deadline| it.router.scan(query, deadline).await).await.records;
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
            it.router.get(key.into(), Consistency::Linearizable, deadline).await
        };
        assert_eq!(call(rng, get).await, None, "a time to live has started again");
    }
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
    let add = async |number: u8| {
        let attempt = Some(Attempt { id: [number; 16], known_revision: 1 });
        call(rng, async move |it, deadline| {
            let written =
                it.router.write_routed(Write::add(number.to_string(), 1), attempt, deadline).await.result;
            written.inspect_err(|error| assert_ne!(error.reason, crate::error::Reason::RequestForgotten))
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
