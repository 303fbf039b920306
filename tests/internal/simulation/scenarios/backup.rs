//! Cuts, copies and restores while faults occur.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, join3};
use tokio::time::{Instant, sleep, sleep_until};

use super::healing;
use crate::error::Result;
use crate::kv::{Import, Record, Write};
use crate::meta::{Actor, BackupCommand, Restore};
use crate::proto::v1::{Change, CopyPosition, PartitionState, ReadChangesRequest};
use crate::request::{Consistency, Deadline};
use crate::simulation::world::client::Client;
use crate::simulation::world::faults;
use crate::simulation::world::host::{Process, client_call};
use crate::simulation::world::rng::Rng;
use crate::simulation::{CLUSTER_ID, sim};
use crate::types::PartitionId;

const SECOND: Duration = Duration::from_secs(1);

/// These keys are in the partitions 0 and 1.
const KEYS: [&str; 2] = ["b", "a"];

/// Makes one call on any node.
pub async fn once<T: 'static>(
    rng: &Rng,
    call: impl AsyncFnOnce(Process, Deadline) -> Result<T> + 'static,
) -> Option<T> {
    sleep(rng.ms(1, 5)).await;
    sim()
        .run_on(*rng.pick(&sim().members()), async |process| call(process, Instant::now() + 2 * SECOND).await)
        .await?
        .ok()
}

/// Repeats a call on any node until it succeeds.
pub async fn call<T: 'static>(
    rng: &Rng,
    call: impl AsyncFnOnce(Process, Deadline) -> Result<T> + Clone + 'static,
) -> T {
    let started = Instant::now();
    loop {
        match once(rng, call.clone()).await {
            Some(result) => return result,
            None => assert!(started.elapsed() < 120 * SECOND, "a call never succeeds"),
        }
        sleep(SECOND / 10).await;
    }
}

/// Follows a partition until `end`, and returns each complete copy: its first and last revision, and its changes.
async fn copy(rng: &Rng, state: &PartitionState, end: Instant) -> Vec<(u64, u64, Vec<Change>)> {
    let mut copies = Vec::new();
    while Instant::now() < end {
        let (mut next, mut changes, mut span) =
            (Some(CopyPosition::start(CLUSTER_ID, state)), Vec::new(), None);
        while let Some(position) = next.filter(|_| Instant::now() < end) {
            if let Some(revision) = position.revision.filter(|_| position.is_complete()) {
                span.get_or_insert((revision, 0)).1 = revision;
            }
            let request = ReadChangesRequest { position: Some(position), page: true, wait: true };
            let response = call(rng, async move |it, deadline| {
                it.router.copies.read_changes(request, &client_call(deadline)).await
            })
            .await;
            changes.extend(response.changes.into_iter().chain(response.page));
            next = response.next.first().cloned();
        }
        copies.extend(span.map(|(first, last)| (first, last, changes)));
    }
    copies
}

/// A client writes to two partitions in turn. No cut has a write without the one before it, and each copy matches the cuts.
pub async fn cuts(seed: u64) {
    healing::start_nodes(3, seed.is_multiple_of(2), Duration::ZERO).await;
    let (rng, end) = (&Rng::new(seed, "backup"), Instant::now() + 30 * SECOND);
    let states = call(rng, async |it, deadline| it.backups().cut(true, deadline).await).await.partitions;
    sim().spawn_outside(faults::run(Rng::new(seed, "faults"), end - 10 * SECOND));
    sim().spawn_outside(Client::new(1, Rng::new(seed, "client")).run(200, end));
    let (mut writes, mut cuts) = (Vec::new(), Vec::new());
    let write = async {
        for (partition, key) in KEYS.into_iter().enumerate().cycle().take_while(|_| Instant::now() < end) {
            let put = async move |it: Process, deadline| {
                it.router.write(Write::put(key, "v"), None, &client_call(deadline)).await.result
            };
            writes.push((partition, call(rng, put).await.revision));
        }
    };
    let cut = async {
        while Instant::now() < end {
            cuts.push(
                call(rng, async |it, deadline| it.backups().cut(false, deadline).await).await.partitions,
            );
            sleep(SECOND / 2).await;
        }
    };
    let ((), (), copies) =
        join3(write, cut, join_all(states.iter().map(|state| copy(rng, state, end)))).await;
    let mut compared = 0;
    for cut in cuts {
        let lacks = writes.iter().map(|(partition, revision)| *revision > cut[*partition].revision);
        assert!(lacks.is_sorted(), "a cut has a write, but not the one before it");
        for (state, copies) in cut.iter().zip(&copies) {
            for (.., changes) in
                copies.iter().filter(|(first, last, _)| (*first..=*last).contains(&state.revision))
            {
                let mut hashes = BTreeMap::new();
                for change in changes.iter().filter(|change| change.revision <= state.revision) {
                    let old = hashes.insert(
                        &change.key,
                        Record::after(change).map_or(0, |it| it.hash(&change.key) as u64),
                    );
                    assert_eq!(old.unwrap_or(0), change.replaced_hash, "the copy differs");
                }
                assert_eq!(
                    hashes.into_values().fold(0, u64::wrapping_add),
                    state.set_hash,
                    "the copy differs"
                );
                compared += 1;
            }
        }
    }
    assert!(compared > 0);
}

/// Imports a history of one key into each partition. Old imports arrive again, and clients try to read.
pub async fn restore(seed: u64) {
    const LAST: u64 = 40;
    healing::start_nodes(3, seed.is_multiple_of(2), Duration::ZERO).await;
    let (rng, end) = (&Rng::new(seed, "restore"), Instant::now() + 20 * SECOND);
    sim().spawn_outside(faults::run(Rng::new(seed, "faults"), end));
    let begin = async |it: Process, deadline| {
        it.backups()
            .begin_restore(
                Restore { id: 1, point: "p".into(), ..Restore::default() },
                1 << 30,
                0,
                &Actor::local(0),
                deadline,
            )
            .await
    };
    let states = call(rng, begin).await.partitions;
    let get = |key: &'static str, level| {
        async move |it: Process, deadline| {
            it.router.get(key.into(), level, &client_call(deadline)).await.result
        }
    };
    let imports =
        states.iter().zip(KEYS).map(async |(&PartitionState { partition, generation, .. }, key)| {
            let import = |version: u64| {
                async move |it: Process, deadline| {
                    let [after, position] =
                        [version - 1, version].map(|it| Bytes::from(vec![0; it as usize]));
                    let record = Record {
                        value: "v".into(),
                        version,
                        create_revision: 1,
                        mod_revision: 1 << 30,
                        etag: Default::default(),
                        expiry: 108_000,
                    };
                    let import = Import {
                        index: 0,
                        generation,
                        after,
                        position,
                        time: 100_000,
                        moved: Default::default(),
                        records: [(key.into(), Some(record))].into(),
                    };
                    it.router.copies.import(PartitionId(partition), import, &client_call(deadline)).await
                }
            };
            for version in 1..=LAST {
                call(rng, import(version)).await;
                once(rng, import(1 + rng.below(version))).await;
                if rng.chance(15) {
                    let level = *rng.pick(&[Consistency::Stale, Consistency::Linearizable]);
                    assert_eq!(
                        once(rng, get(key, level)).await.flatten(),
                        None,
                        "a client sees a partial restore"
                    );
                }
            }
        });
    join_all(imports).await;
    sleep_until(end).await;
    faults::heal();
    sim().network.lost_percent.set(0);
    sleep(15 * SECOND).await;
    call(rng, async move |it, deadline| {
        it.backups().change(finish(), "restore", &Actor::local(0), deadline).await
    })
    .await;
    for key in KEYS {
        let record = call(rng, get(key, Consistency::Linearizable)).await.expect("a key has expired early");
        assert_eq!((record.version, record.mod_revision), (LAST, 1 << 30), "an old import has taken effect");
        let put = async move |it: Process, deadline| {
            it.router.write(Write::put_keeping_ttl(key, "w"), None, &client_call(deadline)).await.result
        };
        assert!(call(rng, put).await.revision > record.mod_revision, "revisions have gone back");
    }
    sleep(15 * SECOND).await;
    sim().check_removals();
}

/// Another caller finishes a restore before the one that has begun it sees the closed cluster.
pub async fn restore_ends_as_it_begins() {
    healing::start_nodes(3, false, Duration::ZERO).await;
    let race = async |it: Process, deadline| {
        let (backups, by) = (it.backups(), Actor::local(0));
        let restore = Restore { id: 1, point: "p".into(), ..Restore::default() };
        let mut first = Box::pin(backups.begin_restore(restore, 0, 0, &by, deadline));
        // The first caller continues only until its command has taken effect.
        while it.view.metadata()?.backups.restore.is_none() {
            let polled = futures_util::poll!(&mut first);
            assert!(polled.is_pending(), "{polled:?}");
            sleep(SECOND / 100).await;
        }
        backups.change(finish(), "restore", &by, deadline).await?;
        Ok(first.await.unwrap_err())
    };
    let rng = Rng::new(1, "restore");
    call(&rng, async |it, deadline| it.backups().check_restore(deadline).await).await;
    let error = once(&rng, race).await.expect("the second caller succeeds");
    assert_eq!(error.message, "another caller has ended this restore");
}

fn finish() -> BackupCommand {
    BackupCommand::FinishRestore {
        id: 1,
        ancestors: vec![],
        users: vec![],
        settings: [].into(),
        revocations: Default::default(),
        quotas: Default::default(),
    }
}
