//! Decides which endpoints calls skip, and when an attempt stops waiting for a node that hangs.
//!
//! Calls skip an endpoint that was just learned, has failed, or is *silent*: it has answered nothing since a request. Silence
//! belongs to the endpoint, so it also adds up over calls that are cancelled or have short deadlines.
//!
//! Each skipped endpoint has a task that checks it until it responds. A client whose endpoints are healthy has no such task.

use std::slice;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rushkv_protocol::backoff::{Backoff, jittered};
use rushkv_protocol::error::Error;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tracing::{info, warn};

use crate::endpoints::{Endpoint, Pool};

/// After this much silence, an endpoint is skipped and checked. If it is only slow, that lasts for one round trip.
const SILENCE_UNTIL_CHECK: Duration = Duration::from_millis(200);

/// After this much silence, attempts stop waiting for a node. The other nodes have replaced it as a leader within 1.3 s.
const SILENCE_MAX: Duration = Duration::from_millis(1400);

/// How often a waiting attempt looks at the silence.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The pause between a failure and the first check. It is shorter than an election, and doubles with each check.
const CHECK_PAUSE_FIRST: Duration = Duration::from_millis(250);
/// The longest pause while calls would use the endpoint.
const CHECK_PAUSE_IN_USE: Duration = Duration::from_secs(2);
/// The longest pause otherwise. An idle client may have no route to the endpoint for as long as it runs.
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(30);

/// What the client knows about the responses of an endpoint.
#[derive(Debug)]
pub(super) struct Health {
    created: Instant,
    /// When the first request after the last response was started, in milliseconds since `created`. 0 if there is none.
    silent_since: AtomicU64,
    /// This only changes under the lock of `checks`.
    is_skipped: AtomicBool,
    /// The task of a skipped endpoint.
    checks: Mutex<JoinSet<()>>,
    /// Brings the next check forward.
    is_needed: Arc<Notify>,
    /// Whether the log says that the node is unavailable.
    is_logged: AtomicBool,
    #[cfg(test)]
    pub(super) failed_checks: AtomicU64,
}

impl Health {
    pub(super) fn new() -> Health {
        Health {
            created: Instant::now(),
            silent_since: AtomicU64::new(0),
            is_skipped: AtomicBool::new(false),
            checks: Mutex::default(),
            is_needed: Arc::default(),
            is_logged: AtomicBool::new(false),
            #[cfg(test)]
            failed_checks: AtomicU64::new(0),
        }
    }

    /// Returns the health of a new endpoint for the same node.
    pub(super) fn successor(&self) -> Health {
        Health { is_logged: self.is_logged.load(Relaxed).into(), ..Health::new() }
    }

    /// Never returns 0.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.created.elapsed().as_millis()).unwrap_or(u64::MAX).saturating_add(1)
    }

    pub(super) fn note_request(&self) {
        if self.silent_since.load(Relaxed) == 0 {
            self.silent_since.store(self.now_ms(), Relaxed);
        }
    }

    pub(super) fn note_response(&self) {
        self.silent_since.store(0, Relaxed);
    }

    /// Returns for how long the node has owed a response, and sent none.
    pub(super) fn silence(&self) -> Duration {
        match self.silent_since.load(Relaxed) {
            0 => Duration::ZERO,
            since => Duration::from_millis(self.now_ms().saturating_sub(since)),
        }
    }
}

impl Endpoint {
    /// Returns whether a call should use the endpoint now. If not, it is checked soon.
    pub(super) fn should_try(self: &Arc<Self>) -> bool {
        if self.is_healthy() && self.health.silence() < SILENCE_UNTIL_CHECK {
            return true;
        }
        self.mark_unproven();
        self.health.is_needed.notify_one();
        false
    }

    pub(super) fn is_healthy(&self) -> bool {
        !self.health.is_skipped.load(Relaxed)
    }

    /// Records that the node has responded, and serves the client's cluster.
    pub(super) fn mark_healthy(&self) {
        let Health { is_skipped, checks, is_logged, .. } = &self.health;
        self.health.note_response();
        // Each call does this, and a load costs less than a lock that all threads share.
        if is_skipped.load(Relaxed) {
            let mut checks = checks.lock();
            is_skipped.store(false, Relaxed);
            *checks = JoinSet::new();
        }
        if is_logged.load(Relaxed) && is_logged.swap(false, Relaxed) {
            info!(node = self.name, "node is available again");
        }
    }

    /// Makes calls skip the endpoint until it has passed a check, which starts now.
    pub(super) fn mark_unproven(self: &Arc<Self>) {
        self.skip(Duration::ZERO);
    }

    /// Makes calls skip the endpoint because one of them has failed.
    pub(super) fn fail(self: &Arc<Self>, error: &Error) {
        self.skip(jittered(CHECK_PAUSE_FIRST));
        self.log_failure(&error.message);
    }

    fn log_failure(&self, error: &str) {
        if !self.health.is_logged.swap(true, Relaxed) {
            warn!(node = self.name, error, "node is unavailable");
        }
    }

    fn skip(self: &Arc<Self>, pause: Duration) {
        let mut checks = self.health.checks.lock();
        self.health.is_skipped.store(true, Relaxed);
        // A client can be built without a runtime, and can outlive one. The next call then starts the task.
        checks.try_join_next();
        if checks.is_empty()
            && let Ok(runtime) = Handle::try_current()
        {
            checks.spawn_on(check(Arc::downgrade(self), self.health.is_needed.clone(), pause), &runtime);
        }
    }
}

/// Checks an endpoint until it serves the client's cluster, or is dropped.
async fn check(endpoint: Weak<Endpoint>, is_needed: Arc<Notify>, first_pause: Duration) {
    sleep(first_pause).await;
    let mut backoff = Backoff::new(2 * CHECK_PAUSE_FIRST, CHECK_PAUSE_MAX);
    while let Some(endpoint) = endpoint.upgrade() {
        let started = Instant::now();
        if let Some(served) = endpoint.identify().await
            && endpoint.cluster.as_ref().is_none_or(|own| *own == served.cluster_id)
        {
            return endpoint.mark_healthy();
        }
        // Only the nodes of calls are logged, since the client may have no route to a learned one.
        if !endpoint.health.silence().is_zero() {
            endpoint.log_failure("no response to a call, nor to the check after it");
        }
        #[cfg(test)]
        endpoint.health.failed_checks.fetch_add(1, Relaxed);
        drop(endpoint);
        let pause = backoff.fail();
        sleep_until(started + jittered(pause.min(CHECK_PAUSE_IN_USE))).await;
        let _ = timeout_at(started + jittered(pause), is_needed.notified()).await;
    }
}

impl Pool {
    /// Resolves when an attempt at `endpoint`, which starts now, is better repeated.
    ///
    /// On a slow connection, a large request also delays the check. So the patience doubles with each attempt of the call that
    /// was `unanswered`.
    pub(super) async fn wait_until_stranded(
        &self,
        endpoint: &Arc<Endpoint>,
        leader: Option<&Arc<Endpoint>>,
        unanswered: usize,
    ) {
        let started = Instant::now();
        let patience = SILENCE_MAX * (1 << unanswered.min(16));
        sleep(SILENCE_UNTIL_CHECK).await;
        // The node may have answered another call just before it stopped.
        endpoint.health.note_request();
        loop {
            let has_alternative = self.pick(slice::from_ref(endpoint)).is_some();
            let hangs = !endpoint.should_try() && endpoint.health.silence() >= patience;
            // A node that has forwarded the call to the old leader keeps waiting for it, even after the election.
            let since_election = leader.and_then(|leader| leader.health.silence().checked_sub(SILENCE_MAX));
            let is_forwarded = leader != Some(endpoint);
            if hangs && has_alternative
                || is_forwarded && since_election.is_some_and(|time| time < started.elapsed())
            {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use rushkv_fake::{Fake, refusing};
    use rushkv_protocol::error::Reason;
    use tokio::time::{advance, timeout};

    use super::*;
    use crate::Builder;

    const HOUR: Duration = Duration::from_hours(1);

    fn pool(endpoints: &str) -> Pool {
        Pool::new(&Builder::default().endpoint(endpoints)).unwrap()
    }

    /// Returns a pool whose endpoints never pass a check.
    fn unreachable() -> (Pool, Arc<Endpoint>, Arc<Endpoint>) {
        let pool = pool(&format!("{},{}", refusing(), refusing()));
        let all = pool.all();
        (pool, all[0].clone(), all[1].clone())
    }

    /// Returns after how many tenths of a second an attempt is left.
    async fn tenths_until(stranded: impl Future<Output = ()>) -> Option<u128> {
        let started = Instant::now();
        timeout(Duration::from_secs(10), stranded).await.ok().map(|()| started.elapsed().as_millis() / 100)
    }

    #[tokio::test]
    async fn a_skipped_endpoint_returns_without_any_call() {
        let fake = Fake::start().await;
        let endpoint = pool(&fake.address).fallback();
        for _ in 0..2 {
            endpoint.fail(&Error::new(Reason::Unavailable, ""));
            assert!(!endpoint.is_healthy());
            let mut checks = std::mem::take(&mut *endpoint.health.checks.lock());
            checks.join_next().await.unwrap().unwrap();
            assert!(endpoint.is_healthy());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_client_checks_rarely_and_the_checks_end_with_it() {
        let (pool, endpoint, _) = unreachable();
        endpoint.mark_unproven();
        advance_by_seconds(600).await;
        let checks = endpoint.health.failed_checks.load(Relaxed);
        assert!((20..50).contains(&checks), "{checks}");

        let is_needed = Arc::downgrade(&endpoint.health.is_needed);
        drop((pool, endpoint));
        advance_by_seconds(5).await;
        assert_eq!(is_needed.strong_count(), 0);
    }

    async fn advance_by_seconds(seconds: u32) {
        for _ in 0..10 * seconds {
            advance(Duration::from_millis(100)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silence_adds_up_over_short_calls() {
        let (_pool, endpoint, _) = unreachable();
        for _ in 0..4 {
            assert!(endpoint.should_try());
            endpoint.health.note_request();
            advance(SILENCE_UNTIL_CHECK / 4).await;
        }
        assert!(!endpoint.should_try());
        endpoint.mark_healthy();
        advance(HOUR).await;
        assert!(endpoint.should_try(), "a node without requests is not silent");
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_leaves_a_silent_node_only_for_a_healthy_one() {
        let (pool, silent, other) = unreachable();
        silent.health.note_request();
        assert_eq!(tenths_until(pool.wait_until_stranded(&silent, Some(&silent), 0)).await, Some(14));
        assert_eq!(tenths_until(pool.wait_until_stranded(&silent, Some(&silent), 1)).await, Some(14));
        other.mark_unproven();
        assert_eq!(tenths_until(pool.wait_until_stranded(&silent, Some(&silent), 0)).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_attempt_that_was_forwarded_before_the_election_is_repeated() {
        let (pool, leader, other) = unreachable();
        leader.health.note_request();
        advance(Duration::from_secs(1)).await;
        assert_eq!(tenths_until(pool.wait_until_stranded(&other, Some(&leader), 0)).await, Some(4));
        advance(POLL_INTERVAL).await;
        assert_eq!(tenths_until(pool.wait_until_stranded(&other, Some(&leader), 0)).await, None);
    }
}
