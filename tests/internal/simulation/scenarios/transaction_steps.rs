//! Plays the coordinator of a transaction by hand, to reach orders of events that random faults rarely produce.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use rushkv_protocol::{Condition, Op, PutOptions};
use tokio::time::{Instant, sleep};

use super::transactions::{PAIR, leader_of, read_pair};
use super::{healing, watch};
use crate::error::Result;
use crate::kv::txn::AttemptId;
use crate::kv::txn::steps::{Answer, Fate, Finish, Prepare, Step, Validity};
use crate::kv::{Txn, Write};
use crate::request::{Consistency, ScanQuery};
use crate::simulation::sim;
use crate::simulation::world::faults;
use crate::simulation::world::host::client_call;
use crate::types::{NodeId, PartitionId};

const SECOND: Duration = Duration::from_secs(1);
const KEY: &str = PAIR[0];
const PARTICIPANT: PartitionId = PartitionId(0);
const HOME: PartitionId = PartitionId(1);

fn participant() -> NodeId {
    leader_of(PARTICIPANT.0).unwrap()
}

async fn send_to(node: NodeId, step: Step) -> Result<Answer> {
    let sent = sim().run_on(node, async |it| {
        it.replicas.participant(PARTICIPANT, &client_call(Instant::now() + SECOND))?.step(step).await
    });
    sent.await.unwrap()
}

async fn send(step: Step) -> Answer {
    send_to(participant(), step).await.unwrap()
}

async fn write(write: Write) {
    let written = sim().run_on(participant(), async |it| {
        it.router.write(write, None, &client_call(Instant::now() + SECOND)).await.result
    });
    written.await.unwrap().unwrap();
}

/// Returns whether a scan finds the key.
async fn scan() -> bool {
    let (consistency, skip) = (Consistency::Linearizable, Default::default());
    let query =
        ScanQuery { start: None, end: None, reverse: false, limit: 9, keys_only: true, consistency, skip };
    let page = sim().run_on(participant(), async |it| {
        it.router.scans.scan(query, &client_call(Instant::now() + SECOND)).await
    });
    !page.await.unwrap().unwrap().records.is_empty()
}

/// Locks the tags of a slice for an attempt that keeps running. Returns the step that commits it.
async fn prepare(slice: Txn) -> Step {
    let attempt = AttemptId { cluster: 0, number: sim().history_ns() };
    let home = sim().process(leader_of(HOME.0).unwrap()).unwrap().replicas.replica(HOME).unwrap();
    home.pending.home.begin(attempt, 0);
    let prepare = Prepare { attempt, home: HOME, slice: Arc::new(slice), patience_ms: 1000, age_ms: 0 };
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
    a_read_is_valid_only_if_nothing_has_happened().await;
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

async fn a_read_is_valid_only_if_nothing_has_happened() {
    // Let the removal of the expired key pass.
    sleep(2 * SECOND).await;
    let read = async || match send(Step::Read(Arc::new(Txn::default().then(Op::Get(KEY.into()))))).await {
        Answer::Read(validity, _) => Step::Validate(validity),
        other => panic!("{other:?}"),
    };
    let validate = read().await;
    assert_eq!(send(validate.clone()).await, Answer::Valid);
    let Step::Validate(validity) = validate.clone() else { unreachable!("`read` returns this step") };
    let expired = Step::Validate(Validity { alive_until: 1, ..validity });
    assert_eq!(send(expired).await, Answer::Conflict, "a record has expired, but has not been removed yet");
    write(Write::put(KEY, "1")).await;
    write(Write::delete(KEY)).await;
    assert_eq!(send(validate).await, Answer::Conflict, "the key has existed in between");

    let validate = read().await;
    let finish = prepare(Txn::default().then(Write::put(KEY, "1"))).await;
    assert_eq!(send(validate).await, Answer::Conflict, "the transaction may have committed");
    send(finish).await;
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
