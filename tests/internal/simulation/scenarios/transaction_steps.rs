//! Plays the coordinator of a transaction by hand, to reach orders of events that random faults rarely produce.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use rushkv_protocol::{Condition, PutOptions};
use tokio::time::{Instant, sleep};

use super::transactions::{PAIR, leader_of, read_pair};
use super::{healing, watch};
use crate::error::Result;
use crate::kv::txn::AttemptId;
use crate::kv::txn::steps::{Answer, Fate, Finish, Prepare, Step};
use crate::kv::{Txn, Write};
use crate::request::{Consistency, ScanQuery};
use crate::simulation::sim;
use crate::simulation::world::faults;
use crate::simulation::world::host::client_call;
use crate::types::{NodeId, PartitionId};

const SECOND: Duration = Duration::from_secs(1);
pub(super) const KEY: &str = PAIR[0];
pub(super) const PARTICIPANT: PartitionId = PartitionId(0);
const HOME: PartitionId = PartitionId(1);

pub(super) fn participant() -> NodeId {
    leader_of(PARTICIPANT.0).unwrap()
}

pub(super) async fn send_to(node: NodeId, step: Step) -> Result<Answer> {
    let sent = sim().run_on(node, async |it| {
        it.replicas.participant(PARTICIPANT, &client_call(Instant::now() + SECOND))?.step(step).await
    });
    sent.await.unwrap()
}

pub(super) async fn send(step: Step) -> Answer {
    send_to(participant(), step).await.unwrap()
}

pub(super) async fn write(write: Write) {
    let written = sim().run_on(participant(), async |it| {
        it.router.write(write, None, &client_call(Instant::now() + SECOND)).await.result
    });
    written.await.unwrap().unwrap();
}

/// Returns whether a scan finds the key.
async fn scan() -> bool {
    let (consistency, skip) = (Consistency::Linearizable, Default::default());
    let query = ScanQuery {
        start: None,
        end: None,
        reverse: false,
        limit: 9,
        keys_only: true,
        consistency,
        skip,
        snapshot: None,
    };
    let page = sim().run_on(participant(), async |it| {
        it.router.scans.scan(query, &client_call(Instant::now() + SECOND)).await
    });
    !page.await.unwrap().unwrap().records.is_empty()
}

/// Returns the Prepare of an attempt that keeps running.
pub(super) fn running_prepare(slice: Txn) -> Prepare {
    let home = sim().process(leader_of(HOME.0).unwrap()).unwrap().replicas.replica(HOME).unwrap();
    let attempt = AttemptId { cluster: 0, number: home.pending.home.next_number().unwrap() };
    home.pending.home.begin(attempt, 0);
    Prepare { patience_ms: 1000, ..Prepare::new(attempt, HOME, Arc::new(slice)) }
}

/// Locks the tags of a slice. Returns the step that commits it.
pub(super) async fn prepare(slice: Txn) -> Step {
    let prepare = running_prepare(slice);
    let attempt = prepare.attempt;
    let Answer::Prepared(index, _) = send(Step::Prepare(prepare)).await else { panic!("not prepared") };
    Step::Finish(vec![Finish { attempt, index, fate: Fate::Commit { succeeded: true } }])
}

/// Starts `read` while the key is locked, and commits a little later.
async fn across_the_commit<T>(finish: Step, read: impl Future<Output = T>) -> T {
    let commit = async {
        sleep(SECOND / 2).await;
        send(finish).await
    };
    join(read, commit).await.0
}

pub async fn step_by_step() {
    watch::start_calm().await;
    each_step_has_a_stamp().await;
    reads_wait_for_the_commit().await;
    a_tested_key_does_not_expire().await;
    only_a_leader_finishes().await;
    a_write_behind_a_prepare_is_not_lost().await;
}

/// A replay would otherwise end before the step, and a mark in between would hash its intent too early.
async fn each_step_has_a_stamp() {
    let replica = sim().process(participant()).unwrap().replicas.replica(PARTICIPANT).unwrap();
    let stamped = || crate::kv::testing::last_stamped_index(&replica.group.stale().unwrap());
    let before = stamped();
    let finish = prepare(Txn::default().when(Condition::Absent(KEY.into()))).await;
    let prepared = stamped();
    send(finish).await;
    assert!(before < prepared && prepared < stamped(), "a step has no stamp");
}

/// The home may have answered its client before the read began.
async fn reads_wait_for_the_commit() {
    let finish = prepare(Txn::default().then(Write::put(KEY, "1"))).await;
    let ([found, _], is_scanned) =
        across_the_commit(finish, join(async { read_pair(participant(), SECOND).await.unwrap() }, scan()))
            .await;
    assert!(found.is_some() && is_scanned, "a read has missed a committed transaction");
}

/// Otherwise, a reader could see a lock expired, and its holder could still write afterwards.
async fn a_tested_key_does_not_expire() {
    let ttl = Some(SECOND / 5);
    write(Write::put_with(KEY, "1", PutOptions { ttl, ..PutOptions::default() })).await;
    let finish = prepare(Txn::default().when(Condition::Exists(KEY.into()))).await;
    sleep(SECOND / 2).await;
    let started = Instant::now();
    let read = async { scan().await || started.elapsed() >= SECOND / 2 };
    assert!(across_the_commit(finish, read).await, "a key has expired while it was locked");
}

/// The home would delete its decision, and the real leader would then be told to abort.
async fn only_a_leader_finishes() {
    let deposed = participant();
    let finish = Finish { attempt: AttemptId::default(), index: 1000, fate: Fate::Abort };
    watch::isolate(deposed);
    let answer = send_to(deposed, Step::Finish(vec![finish])).await;
    assert!(answer.is_err(), "a leader without a majority has finished an intent");
    faults::heal();
    healing::await_healthy().await;
    sleep(5 * SECOND).await;
}

/// The addition arrives when the Prepare is in the log, but not applied.
async fn a_write_behind_a_prepare_is_not_lost() {
    for delay_us in (0..4000).step_by(250) {
        write(Write::put(KEY, "0")).await;
        let transaction = async { send(prepare(Txn::default().then(Write::add(KEY, 1))).await).await };
        let addition = async {
            sleep(Duration::from_micros(delay_us)).await;
            write(Write::add(KEY, 1)).await;
        };
        join(transaction, addition).await;
        let [sum, _] = read_pair(participant(), SECOND).await.unwrap();
        assert_eq!(sum.unwrap(), "2", "a transaction has overwritten a write");
    }
}
