//! Tests when a client considers a lock held. The test server's records never expire, so a lost lock stays taken.

use std::sync::atomic::AtomicBool;

use tokio::sync::Barrier;

use super::*;

/// A time to live that never ends during a test.
const LONG: Duration = Duration::from_secs(60);

/// Time limit for steps that usually take a few milliseconds.
const WAIT_MAX: Duration = Duration::from_secs(30);

async fn try_lock(client: &Client) -> Result<Lock, Reason> {
    let options = LockOptions { wait: Some(Duration::ZERO), ..LockOptions::default() };
    client.lock_with("lock", LONG, options).await.map_err(|error| error.reason)
}

async fn wait_until(condition: impl Fn() -> bool) {
    let since = Instant::now();
    while !condition() {
        assert!(since.elapsed() < WAIT_MAX);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_lock_has_one_holder() {
    let fake = Fake::start().await;
    let client = client(&fake.address);
    let first = client.lock("lock", LONG).await.unwrap();
    assert!(first.is_held() && first.time_left() > LONG / 2);
    assert_eq!(try_lock(&client).await.unwrap_err(), Reason::PreconditionFailed);

    let waiting = tokio::spawn({
        let client = client.clone();
        async move { client.lock("lock", LONG).await }
    });
    let first_token = first.fencing_token();
    first.release().await.unwrap();
    let second = waiting.await.unwrap().unwrap();
    assert!(second.fencing_token() > first_token);
    drop(second);
    wait_until(|| fake.state.records.lock().is_empty()).await;
    assert!(try_lock(&client).await.is_ok());
}

#[tokio::test]
async fn a_lock_can_tell_where_its_holder_is() {
    let fake = Fake::start().await;
    let client = client(&fake.address);
    let options = LockOptions { value: Some("10.0.0.1:7000".into()), ..LockOptions::default() };
    let lock = client.lock_with("leader", LONG, options).await.unwrap();
    let record = client.get("leader").await.unwrap().unwrap();
    assert_eq!((record.value, record.create_revision), ("10.0.0.1:7000".into(), lock.fencing_token()));
    assert_eq!(record.ttl, Some(LONG));
}

#[tokio::test]
async fn a_lock_is_renewed_until_its_key_is_deleted() {
    let fake = Fake::start().await;
    let client = client(&fake.address);
    let lock = client.lock("lock", Duration::from_secs(3)).await.unwrap();
    let touches = fake.count("touch");
    wait_until(|| fake.count("touch") > touches).await;
    fake.state.records.lock().clear();
    lock.lost().await;
    assert_eq!((lock.is_held(), lock.time_left()), (false, Duration::ZERO));

    // The late release must not affect the next holder, whose record has the same version.
    let next = try_lock(&client).await.unwrap();
    assert_eq!(lock.release().await.unwrap_err().reason, Reason::PreconditionFailed);
    assert!(client.exists("lock").await.unwrap());
    drop(next);
}

#[tokio::test]
async fn a_lock_is_lost_if_it_can_not_be_renewed() {
    static IS_ACQUIRED: AtomicBool = AtomicBool::new(false);
    let fake = Fake::with(Box::new(|call, _| match call {
        "touch" if IS_ACQUIRED.load(Ordering::SeqCst) => Act::Fail(status(Reason::Unavailable)),
        _ => Act::Work,
    }))
    .await;
    let ttl = Duration::from_millis(600);
    let since = Instant::now();
    let lock = client(&fake.address).lock("lock", ttl).await.unwrap();
    IS_ACQUIRED.store(true, Ordering::SeqCst);
    lock.time_left_below(ttl / 2).await;
    assert!(lock.time_left() <= ttl / 2);
    lock.lost().await;
    assert!(since.elapsed() >= ttl * 98 / 100, "{:?}", since.elapsed());
}

#[tokio::test]
async fn a_lock_is_renewed_before_it_is_returned_after_a_slow_put() {
    let barrier = Arc::new(Barrier::new(2));
    let slow = barrier.clone();
    let fake = Fake::with(Box::new(move |call, _| match call {
        "put" => Act::Meet(slow.clone()),
        _ => Act::Work,
    }))
    .await;
    let (client, ttl) = (client(&fake.address).with_timeout(WAIT_MAX), Duration::from_secs(1));
    let delay = async {
        wait_until(|| fake.count("put") > 0).await;
        tokio::time::sleep(ttl).await;
        barrier.wait().await;
    };
    let (lock, ()) = tokio::join!(client.lock("lock", ttl), delay);
    assert!(lock.unwrap().is_held());
    assert_eq!(fake.calls().last(), Some(&"touch"));
}

#[tokio::test]
async fn a_lock_is_not_acquired_if_all_writes_are_too_slow() {
    let fake = Fake::with(Box::new(|_, _| {
        std::thread::sleep(Duration::from_millis(3));
        Act::Work
    }))
    .await;
    let error = client(&fake.address).lock("lock", Duration::from_millis(3)).await.unwrap_err();
    assert_eq!(error.reason, Reason::ClusterRefused, "{error}");
    assert!(fake.state.records.lock().is_empty(), "the lock is released");
}

#[tokio::test]
async fn an_unknown_outcome_does_not_leave_a_lock_without_a_holder() {
    static HAS_WRITTEN: AtomicBool = AtomicBool::new(false);
    let fake = Fake::with(Box::new(|call, _| match call {
        // No retry can find out what has happened.
        "put" if HAS_WRITTEN.swap(true, Ordering::SeqCst) => Act::Fail(status(Reason::Internal)),
        "put" => Act::ExecuteThenFail(status(Reason::OutcomeUnknown)),
        _ => Act::Work,
    }))
    .await;
    fake.state.requests.are_recognized.store(true, Ordering::SeqCst);
    let lock = super::with_revision(client(&fake.address)).lock("lock", LONG).await.unwrap();
    assert!(lock.is_held());
    let record = fake.state.records.lock()[&b"lock"[..]].clone();
    assert_eq!(record.create_revision, lock.fencing_token());
}

#[tokio::test]
async fn a_waiter_reports_that_no_node_responds_and_gives_up_in_time() {
    let options = crate::LockOptions { value: None, wait: Some(Duration::from_secs(2)) };
    let client = Client::builder().endpoint(&refusing()).timeout(Duration::from_millis(50)).build().unwrap();
    let mut reasons = Vec::new();
    let report = |why: &Error| reasons.push(why.reason);
    let error = client.lock_reporting("lock".into(), LONG, options, report).await.unwrap_err();
    assert_eq!((error.reason, reasons.first()), (Reason::Unavailable, Some(&Reason::Unavailable)));
}

#[tokio::test]
async fn a_waiter_keeps_its_place_in_an_outage_and_passes_one_that_has_rejoined() {
    static IS_DOWN: AtomicBool = AtomicBool::new(false);
    let fake = Fake::with(Box::new(|_, _| {
        if IS_DOWN.load(Ordering::SeqCst) { Act::Fail(status(Reason::Unavailable)) } else { Act::Work }
    }))
    .await;
    let (client, other, ttl) = (client(&fake.address), "l/line{l}/!", Duration::from_secs(1));
    let join = Write::put_with(other, "", PutOptions { ttl: Some(5 * ttl), ..PutOptions::default() });
    client.write(join.clone()).await.unwrap();
    let waiter = client.with_timeout(ttl / 2);
    let waiter = tokio::spawn(async move { waiter.lock("l", ttl).await });
    let line = || fake.state.records.lock().values().map(|it| it.create_revision).collect::<Vec<_>>();
    wait_until(|| fake.count("watch") > 0).await;
    let before = line();

    IS_DOWN.store(true, Ordering::SeqCst);
    tokio::time::sleep(ttl).await;
    IS_DOWN.store(false, Ordering::SeqCst);
    let touches = fake.count("touch");
    wait_until(|| fake.count("touch") > touches + 2).await;
    assert_eq!(line(), before);

    client.txn(crate::Txn::default().then(Write::delete(other)).then(join)).await.unwrap();
    tokio::time::timeout(WAIT_MAX, waiter).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn a_key_in_the_line_that_lives_longer_than_a_ticket_blocks_nobody() {
    let fake = Fake::start().await;
    let client = client(&fake.address);
    let foreign = Write::put_with("l/line{l}/!", "", PutOptions { ttl: Some(LONG), ..PutOptions::default() });
    client.write(foreign).await.unwrap();
    tokio::time::timeout(WAIT_MAX, client.lock("l", LONG)).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_lock_leaves_a_newer_value_alone() {
    let fake = Fake::start().await;
    let client = client(&fake.address);
    let lock = client.lock("lock", LONG).await.unwrap();
    client.put("lock", "newer").await.unwrap();
    assert_eq!(lock.release().await.unwrap_err().reason, Reason::PreconditionFailed);
    assert_eq!(client.get("lock").await.unwrap().unwrap().value, "newer");
}

#[tokio::test]
async fn a_call_that_is_cancelled_during_its_put_leaves_no_lock() {
    let barrier = Arc::new(Barrier::new(2));
    let slow = barrier.clone();
    let fake = Fake::with(Box::new(move |call, _| match call {
        "put" => Act::Meet(slow.clone()),
        _ => Act::Work,
    }))
    .await;
    let client = client(&fake.address).with_timeout(WAIT_MAX);
    let (locking, sent) =
        (Box::pin(client.lock("lock", LONG)), Box::pin(wait_until(|| fake.count("put") > 0)));
    drop(futures_util::future::select(locking, sent).await);
    barrier.wait().await;
    wait_until(|| fake.count("delete") > 0 && fake.state.records.lock().is_empty()).await;
}

#[tokio::test]
async fn releasing_everything_also_ends_the_waits() {
    let fake = Fake::start().await;
    let client = client(&fake.address).with_timeout(WAIT_MAX);
    let (lock, registration) =
        (client.lock("lock", LONG).await.unwrap(), client.register("me", "", LONG).await.unwrap());
    let release = async {
        wait_until(|| fake.count("watch") > 0).await;
        client.release_all().await.unwrap();
    };
    let (second, ()) = tokio::join!(client.lock("lock", LONG), release);
    assert!(second.is_err() && !lock.is_held() && !registration.is_registered());
    assert_eq!((fake.state.records.lock().len(), registration.losses()), (0, 0));
}

#[tokio::test]
async fn a_registration_returns_once_its_key_is_free() {
    let fake = Fake::start().await;
    let client = client(&fake.address);
    let registration = client.register("me", "mine", Duration::from_secs(3)).await.unwrap();
    client.put("me", "theirs").await.unwrap();
    registration.lost().await;
    let puts = fake.count("put");
    wait_until(|| fake.count("put") > puts).await;
    assert_eq!(client.get("me").await.unwrap().unwrap().value, "theirs");

    client.delete("me").await.unwrap();
    wait_until(|| registration.is_registered()).await;
    assert_eq!((client.get("me").await.unwrap().unwrap().value, registration.losses()), ("mine".into(), 1));
}

#[tokio::test]
async fn extreme_arguments_cause_no_panic() {
    let fake = Fake::start().await;
    let builder =
        Client::builder().endpoint(&fake.address).timeout(Duration::MAX).connect_timeout(Duration::MAX);
    assert_eq!(builder.clone().connections(usize::MAX).build().unwrap_err().reason, Reason::InvalidArgument);
    let client = builder.build().unwrap().with_timeout(Duration::MAX);
    let options = LockOptions { wait: Some(Duration::MAX), value: None };
    let lock = client.lock_with("lock", Duration::MAX, options).await.unwrap();
    lock.time_left_below(Duration::MAX).await;
    let too_short = client.lock("lock", Duration::from_micros(999)).await;
    assert_eq!(too_short.unwrap_err().reason, Reason::InvalidArgument, "this must not wait for the holder");
    client.release_all().await.unwrap();
}
