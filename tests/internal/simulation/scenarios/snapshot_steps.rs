//! Plays a reader of a snapshot and the sharers of a lock by hand, to reach orders of events that random faults rarely produce.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, join, select};
use rushkv_protocol::{Condition, PutOptions};
use tokio::time::{Instant, sleep};

use super::transaction_steps::{
    KEY, PARTICIPANT, participant, prepare, running_prepare, send, send_to, write,
};
use super::transactions::{PAIR, read_pair};
use super::{healing, watch};
use crate::kv::txn::is_locked_error;
use crate::kv::txn::snapshot::{HOLD_MAX, Hold, Open, Reading, Scope, Seen, Validity};
use crate::kv::txn::steps::{Answer, Prepare, Step};
use crate::kv::{Keys, Txn, Write};
use crate::simulation::sim;
use crate::simulation::world::faults;
use crate::simulation::world::host::client_call;

const SECOND: Duration = Duration::from_secs(1);

/// It has the tag of [`KEY`], but is not in the scope.
const NEIGHBOR: &str = "other/{b}";

const HOLD: Hold = Hold { number: 1, limit_ms: u32::MAX };

pub async fn step_by_step() {
    watch::start_calm().await;
    sim().network.delay_max.set(Duration::from_millis(15));
    a_view_is_valid_only_if_its_keys_are_unchanged().await;
    a_commit_during_a_validate_is_found().await;
    a_view_is_invalid_after_an_expiry().await;
    a_hold_delays_all_but_the_end_of_an_intent().await;
    only_tests_and_reads_pass_a_shared_lock().await;
    no_series_of_sharers_keeps_a_record_alive().await;
    a_prepare_out_of_order_hardly_waits().await;
    only_a_leader_validates().await;
}

/// Opens a view of a key in a partition.
fn open_step(key: &'static str, hold: Option<Hold>) -> Step {
    let scope = Scope::new(vec![Keys::one(key)]);
    let open =
        Open { scope, generation: 1, reading: Reading::State, confirms: true, hold, ended: Vec::new() };
    Step::Open(Box::new(open))
}

async fn open(hold: Option<Hold>) -> Validity {
    let Answer::Opened(opened) = send(open_step(KEY, hold)).await else { panic!("not opened") };
    Validity { scope: Scope::new(vec![Keys::one(KEY)]), seen: opened.seen }
}

async fn is_valid(validity: &Validity) -> bool {
    send(Step::Validate(validity.clone())).await == Answer::Valid(true)
}

fn testing_key() -> Txn {
    Txn::default().when(Condition::Exists(KEY.into()))
}

fn writing_key() -> Txn {
    Txn::default().then(Write::put(KEY, "1"))
}

async fn put_with_ttl(ttl: Duration) {
    write(Write::put_with(KEY, "1", PutOptions { ttl: Some(ttl), ..PutOptions::default() })).await;
}

/// Checks that `call` does not end before `release` has run, and returns its result.
async fn expect_wait<T>(call: impl Future<Output = T>, release: Step, complaint: &str) -> T {
    let Either::Right((_, call)) = select(Box::pin(call), pin!(sleep(SECOND / 4))).await else {
        panic!("{complaint}")
    };
    send(release).await;
    call.await
}

async fn expect_no_wait<T>(call: impl Future<Output = T>, complaint: &str) -> T {
    tokio::time::timeout(SECOND / 4, call).await.expect(complaint)
}

async fn a_view_is_valid_only_if_its_keys_are_unchanged() {
    let validity = open(None).await;
    write(Write::put(NEIGHBOR, "1")).await;
    let finish = prepare(testing_key()).await;
    assert!(is_valid(&validity).await, "another key or a shared lock has disturbed a reader");
    send(finish).await;

    let Seen { generation, index, .. } = validity.seen;
    let with = |seen| Validity { seen, ..validity.clone() };
    assert!(
        !is_valid(&with(Seen { generation: generation + 1, ..validity.seen })).await,
        "a split was ignored"
    );
    assert!(!is_valid(&with(Seen { index: index + 1000, ..validity.seen })).await, "a gap was ignored");
    write(Write::put(KEY, "1")).await;
    write(Write::delete(KEY)).await;
    assert!(!is_valid(&validity).await, "the key has existed in between");

    let validity = open(None).await;
    let finish = prepare(writing_key()).await;
    assert!(!is_valid(&validity).await, "a new writer may have committed");
    send(finish).await;
}

/// The change moves from the intent to the feed, and must be in one of them when Validate looks there.
async fn a_commit_during_a_validate_is_found() {
    for delay_ms in 0..20 {
        let validity = open(None).await;
        let finish = prepare(writing_key()).await;
        let validate = async {
            sleep(Duration::from_millis(delay_ms)).await;
            is_valid(&validity).await
        };
        assert!(!join(validate, send(finish)).await.0, "a commit has slipped between the feed and the locks");
    }
}

/// The hold keeps the removal out of the feed. A write to another key advances the time.
async fn a_view_is_invalid_after_an_expiry() {
    put_with_ttl(SECOND / 4).await;
    let validity = open(Some(HOLD)).await;
    sleep(SECOND / 2).await;
    write(Write::put(NEIGHBOR, "1")).await;
    assert!(!is_valid(&validity).await, "a record has expired, but has not been removed yet");
    send(Step::Release(HOLD.number)).await;

    put_with_ttl(SECOND / 4).await;
    let finish = prepare(testing_key()).await;
    sleep(SECOND).await;
    let validity = open(Some(HOLD)).await;
    assert!(is_valid(&validity).await, "a record that a lock keeps alive has disturbed a reader");
    send(finish).await;
    assert!(!is_valid(&validity).await, "a record has vanished with its lock");
    send(Step::Release(HOLD.number)).await;
}

async fn a_hold_delays_all_but_the_end_of_an_intent() {
    let release = || Step::Release(HOLD.number);
    let finish = prepare(writing_key()).await;
    expect_no_wait(open(Some(HOLD)), "a reader with a hold has waited for a running attempt").await;
    expect_no_wait(send(finish), "a hold has delayed a Finish").await;
    expect_no_wait(write(Write::put(NEIGHBOR, "1")), "a hold has delayed another key").await;
    expect_wait(write(Write::put(KEY, "1")), release(), "a hold has admitted a write").await;

    open(Some(HOLD)).await;
    send(expect_wait(prepare(writing_key()), release(), "a hold has admitted a Prepare").await).await;

    let home = super::transactions::leader_of(1).unwrap();
    let run = async |txn: Txn| {
        let done = sim().run_on(home, async move |it| {
            let call = &client_call(Instant::now() + 5 * SECOND);
            let partition = crate::types::PartitionId(1);
            it.replicas.participant(partition, call)?.step(open_step(PAIR[1], Some(HOLD))).await?;
            it.router.transactions.txn(txn, None, call).await.result
        });
        done.await.unwrap().unwrap()
    };
    let started = Instant::now();
    run(writing_key().then(Write::put(PAIR[1], "1"))).await;
    assert!(started.elapsed() >= HOLD_MAX, "a hold has admitted a Decide");
}

async fn only_tests_and_reads_pass_a_shared_lock() {
    let first = prepare(testing_key()).await;
    let second = expect_no_wait(prepare(testing_key()), "two tests of a key have not shared its lock").await;
    expect_no_wait(read_pair(participant(), SECOND), "a get has waited for a shared lock").await.unwrap();
    send(first).await;
    expect_wait(write(Write::put(KEY, "2")), second, "a write has passed a shared lock").await;

    let writer = prepare(writing_key()).await;
    send(expect_wait(prepare(testing_key()), writer, "a test has passed an exclusive lock").await).await;
}

/// The newcomer must see the record expired, and so must not run beside one that has seen it alive.
async fn no_series_of_sharers_keeps_a_record_alive() {
    put_with_ttl(SECOND / 4).await;
    let first = prepare(testing_key()).await;
    sleep(SECOND / 2).await;
    let newcomer = Prepare { has_otherwise: false, ..running_prepare(testing_key()) };
    let answer =
        expect_wait(send(Step::Prepare(newcomer)), first, "a lock was shared across an expiry").await;
    assert!(matches!(answer, Answer::Doomed(_)), "a newcomer has seen an expired record alive");
    let replica = sim().process(participant()).unwrap().replicas.replica(PARTICIPANT).unwrap();
    assert!(replica.pending.locks.is_empty(), "a doomed attempt has taken a lock");
}

async fn a_prepare_out_of_order_hardly_waits() {
    let finish = prepare(writing_key()).await;
    let step = Step::Prepare(Prepare { is_out_of_order: true, ..running_prepare(writing_key()) });
    let answer = expect_no_wait(send_to(participant(), step), "a Prepare out of order could deadlock").await;
    assert!(is_locked_error(&answer.unwrap_err()));
    send(finish).await;
}

async fn only_a_leader_validates() {
    let validity = open(None).await;
    let deposed = participant();
    watch::isolate(deposed);
    let answer = send_to(deposed, Step::Validate(validity)).await;
    assert!(answer.is_err(), "a leader without a majority has validated a view");
    faults::heal();
    healing::await_healthy().await;
}
