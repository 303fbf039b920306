//! A key with a time to live that a background task renews. Locks, their tickets and registrations are such leases.
//!
//! One task does everything, from the first write to the deletion. A caller can therefore be cancelled at any moment: it only
//! drops its [`Lease`], and the task deletes whatever it has written.
//!
//! Renewals and the deletion require the ETag of the task's own write, so they never affect a value that someone else has set.
//! The key counts as held for its time to live after the last successful request was *sent*.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::{Either, join_all, pending, select};
use parking_lot::Mutex;
use rushkv_protocol::error::{Error, Happened, Reason, Result};
use rushkv_protocol::keys::quoted;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::call::{Kind, may_retry, mismatched};
use crate::safe_retries::RepeatableWrite;
use crate::telemetry::FailureLog;
use crate::{
    Client, Etag, EventKind, Keys, Precondition, PutOptions, TIMEOUT_DEFAULT, Update, WatchOptions, Write,
};

/// The shortest and the longest pause after a failed request.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// How many times a key is renewed after a slow write before the attempt fails.
const EARLY_RENEWALS_MAX: u32 = 3;

/// Maximum time until a process notices that it has lost its keys while the machine was suspended. Tokio's timers do
/// not count that time.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The holder of a lock watches its key after this time. Most locks are released sooner, and so cost no watch.
const WATCH_DELAY: Duration = Duration::from_millis(250);

/// How many locks a client watches, so that they leave room for the watches of the application.
const WATCHES_MAX: usize = 128;

/// A clock that continues while the machine is suspended.
#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::Monotonic;

/// Returns the time since an arbitrary point in the past.
fn now() -> Duration {
    Duration::try_from(clock_gettime(CLOCK)).expect("this clock starts at 0 and only moves forward")
}

/// What to write, and what to do after a loss.
#[derive(Debug, Clone)]
pub(crate) struct Terms {
    pub key: Bytes,
    pub value: Bytes,
    pub ttl: Duration,
    pub recovery: Recovery,
}

/// Whether a lease that was lost can be held again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recovery {
    /// The holder of a lock may already know of the loss.
    Never,
    /// If the key still exists, as it can after an outage.
    Renew,
    /// Also if the key is gone.
    Rewrite,
}

/// How a lease begins.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Start {
    Put(Precondition),
    /// With a write of this process whose outcome was unknown.
    Adopt(OwnWrite),
}

/// The write that a lease renews.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OwnWrite {
    pub revision: u64,
    pub etag: Etag,
}

/// What a lease and its task tell each other.
#[derive(Debug, Default)]
struct State {
    /// The outcome of the first write.
    granted: Option<Result<OwnWrite>>,
    /// When the key is lost unless it is renewed.
    held_until: Duration,
    /// Whether a renewal has found that the key was deleted or overwritten.
    is_gone: bool,
    /// How often the key was held again after a loss.
    recoveries: u64,
    /// Whether the task has to delete the key.
    is_unwanted: bool,
    /// The outcome of the deletion. It is set when the task ends.
    released: Option<Result<()>>,
}

impl State {
    fn time_left(&self) -> Duration {
        if self.is_gone || self.is_unwanted { Duration::ZERO } else { self.held_until.saturating_sub(now()) }
    }

    fn losses(&self) -> u64 {
        self.recoveries + u64::from(self.is_gone || !self.is_unwanted && self.time_left().is_zero())
    }
}

/// The state of a lease, with a notification for each change.
#[derive(Debug, Default)]
struct Shared(watch::Sender<State>);

impl Shared {
    /// Waits until `find` returns something.
    async fn wait_for<T>(&self, find: impl Fn(&State) -> Option<T>) -> T {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(found) = find(&changes.borrow_and_update()) {
                return found;
            }
            // This can't fail, because `self` is the sender.
            let _ = changes.changed().await;
        }
    }

    fn give_up(&self) {
        self.0.send_modify(|state| state.is_unwanted = true);
    }

    /// Makes the task delete the key, and waits for that.
    async fn release(&self, limit: Duration) -> Result<()> {
        self.give_up();
        let late = || {
            Error::new(Reason::OutcomeUnknown, "no response to the deletion; otherwise, the key will expire")
        };
        timeout(limit, self.wait_for(|state| state.released.clone())).await.unwrap_or_else(|_| Err(late()))
    }
}

/// A key that is renewed until this value is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    shared: Arc<Shared>,
    /// How long a release waits.
    timeout: Duration,
    /// The first write. After a [rewrite](Recovery::Rewrite), it is outdated.
    pub first: OwnWrite,
}

impl Lease {
    /// Returns once the key is held, with at least two thirds of its time to live left. While the outcome of the write is
    /// unknown, this keeps waiting.
    pub async fn acquire(client: &Client, terms: Terms, start: Start) -> Result<Lease> {
        let shared = Arc::new(Shared::default());
        client.inner.leases.add(&shared);
        let mut lease = Lease { shared: shared.clone(), timeout: client.timeout, first: OwnWrite::default() };
        let client = client.for_background();
        tokio::spawn(
            Keeper { client, terms, shared, doubt: Notify::new(), logged_losses: AtomicU64::new(0) }
                .run(start),
        );
        lease.first = lease.shared.wait_for(|state| state.granted.clone()).await?;
        Ok(lease)
    }

    /// Returns how long the key remains held without another renewal.
    pub fn time_left(&self) -> Duration {
        self.shared.0.borrow().time_left()
    }

    pub fn is_gone(&self) -> bool {
        self.shared.0.borrow().is_gone
    }

    /// Returns how often the key was lost. A release is no loss.
    pub fn losses(&self) -> u64 {
        self.shared.0.borrow().losses()
    }

    /// Waits until at most `limit` is left, even if that is only for a moment.
    pub async fn time_left_below(&self, limit: Duration) {
        let mut changes = self.shared.0.subscribe();
        let recoveries = changes.borrow().recoveries;
        loop {
            let pause = {
                let state = changes.borrow_and_update();
                if state.recoveries > recoveries {
                    Duration::ZERO
                } else {
                    state.time_left().saturating_sub(limit)
                }
            };
            if pause.is_zero() {
                return;
            }
            // Check again after a renewal or when the pause ends.
            let _ = timeout(pause.min(CHECK_INTERVAL), changes.changed()).await;
        }
    }

    /// Deletes the key. Fails with [`Reason::PreconditionFailed`] if it was gone already.
    pub async fn release(&self) -> Result<()> {
        self.shared.release(self.timeout).await
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.shared.give_up();
    }
}

/// All leases of a client whose tasks are running.
#[derive(Debug)]
pub(crate) struct Leases {
    all: Mutex<Vec<Weak<Shared>>>,
    /// Ends the waits for locks.
    pub released: Notify,
    watches: Semaphore,
}

impl Default for Leases {
    fn default() -> Leases {
        Leases { all: Mutex::default(), released: Notify::new(), watches: Semaphore::new(WATCHES_MAX) }
    }
}

impl Leases {
    fn add(&self, shared: &Arc<Shared>) {
        let mut all = self.all.lock();
        // Cleaning up only before the list grows keeps the average cost constant.
        if all.len() == all.capacity() {
            all.retain(|lease| lease.strong_count() > 0);
        }
        all.push(Arc::downgrade(shared));
    }
}

impl Client {
    /// Releases all [locks](crate::Lock) and [registrations](crate::Registration) of this client and its clones, and ends their
    /// waits for locks. The client remains usable.
    ///
    /// Call this before the process exits. Dropping a lock only starts its release, which ends with the Tokio runtime.
    ///
    /// # Errors
    ///
    /// The errors of [`delete`](Client::delete). The keys then remain until their time to live is over.
    pub async fn release_all(&self) -> Result<()> {
        let Leases { all, released, .. } = &self.inner.leases;
        released.notify_waiters();
        let mut leases: Vec<Arc<Shared>> = all.lock().iter().filter_map(Weak::upgrade).collect();
        leases.retain(|lease| lease.0.borrow().released.is_none());
        let results = join_all(leases.iter().map(|lease| lease.release(self.timeout))).await;
        let is_gone = |error: &Error| error.reason == Reason::PreconditionFailed;
        results.into_iter().filter_map(Result::err).find(|error| !is_gone(error)).map_or(Ok(()), Err)
    }
}

/// The task of a lease.
struct Keeper {
    client: Client,
    terms: Terms,
    shared: Arc<Shared>,
    /// Brings the next renewal forward.
    doubt: Notify,
    logged_losses: AtomicU64,
}

impl Keeper {
    async fn run(self, start: Start) {
        let granted = self.claim(start).await;
        self.shared.0.send_modify(|state| state.granted = Some(granted.clone()));
        let released = match granted {
            Ok(own) => self.keep(own).await,
            Err(_) => Ok(()),
        };
        self.shared.0.send_modify(|state| state.released = Some(released));
    }

    /// Renews the key until it is unwanted, and then deletes it. Puts are never interrupted, because the deletion needs their ETag.
    async fn keep(&self, mut own: OwnWrite) -> Result<()> {
        let unwanted = || self.shared.wait_for(|state| state.is_unwanted.then_some(()));
        let mut failures = FailureLog::new("registering a key again");
        while let Either::Right(_) = select(pin!(unwanted()), pin!(self.hold_until_lost(own))).await {
            if self.terms.recovery != Recovery::Rewrite {
                unwanted().await;
                break;
            }
            let claimed = self.claim(Start::Put(Precondition::Absent)).await;
            failures.record(&claimed);
            match claimed {
                Ok(new) => own = new,
                Err(_) => {
                    let pause = (self.terms.ttl / 3).clamp(PAUSE_MIN, PAUSE_MAX);
                    let _ = timeout(pause, unwanted()).await;
                }
            }
        }
        self.delete(own).await
    }

    async fn hold_until_lost(&self, own: OwnWrite) {
        let watching = async {
            if self.terms.recovery == Recovery::Never {
                self.watch(own).await;
            }
            pending::<()>().await;
        };
        select(pin!(self.renew_until_lost(own)), pin!(watching)).await;
        self.log_loss();
    }

    /// Asks for a renewal whenever the key seems to have changed. Only that decides, because a watch can show an older state.
    async fn watch(&self, own: OwnWrite) {
        sleep(WATCH_DELAY).await;
        let _permit = self.client.inner.leases.watches.acquire().await;
        let options = WatchOptions { keys_only: true, ..WatchOptions::default() };
        let failures = Some(FailureLog::new("watching a lock"));
        let mut watch = self.client.spawn_watch(Keys::one(self.terms.key.clone()), options, failures);
        let mut is_own = false;
        while let Some(Ok(update)) = watch.next().await {
            match update {
                Update::Events(events) => {
                    is_own = events
                        .last()
                        .is_some_and(|last| last.kind == EventKind::Put && last.record.etag == own.etag);
                }
                Update::Reset => is_own = false,
                Update::Synced => {}
                Update::Stale(_) => continue,
            }
            if !is_own {
                self.doubt.notify_one();
            }
        }
    }

    fn log_loss(&self) {
        let state = self.shared.0.borrow();
        let losses = state.losses();
        let cause = if state.is_gone {
            "its key was deleted or overwritten, or has expired"
        } else {
            "no renewal succeeded in time"
        };
        drop(state);
        if self.logged_losses.fetch_max(losses, Ordering::Relaxed) < losses {
            let key = self.terms.key.escape_ascii();
            match self.terms.recovery {
                Recovery::Never => warn!(%key, cause, "lock was lost"),
                Recovery::Rewrite => warn!(%key, cause, "registration was lost"),
                Recovery::Renew => {}
            }
        }
    }

    /// Writes the key, and makes sure that enough of its time to live is left.
    async fn claim(&self, start: Start) -> Result<OwnWrite> {
        let own = match start {
            Start::Adopt(own) => own,
            Start::Put(precondition) => {
                let sent_at = now();
                let own = self.put(precondition).await?;
                if self.is_recent(sent_at) {
                    self.extend(sent_at);
                    return Ok(own);
                }
                own
            }
        };
        // The key may have expired already, for example if the put was repeated and returned its first outcome.
        let confirmed = self.confirm(own).await;
        if confirmed.is_err() {
            // If this fails, the key expires.
            let _ = self.delete(own).await;
        }
        confirmed.map(|()| own)
    }

    /// Keeps repeating a put whose outcome is unknown. Only its request id can tell it from another's put of the same value.
    async fn put(&self, precondition: Precondition) -> Result<OwnWrite> {
        let Terms { key, value, ttl, .. } = self.terms.clone();
        let put = Write::put_with(key, value, PutOptions { precondition, ttl: Some(ttl) });
        let mut put = RepeatableWrite::new(&self.client, put)?;
        let started = now();
        loop {
            match put.send().await {
                Ok(outcome) => {
                    return Ok(OwnWrite {
                        revision: outcome.revision,
                        etag: outcome.etag.ok_or_else(mismatched)?,
                    });
                }
                Err(error)
                    if error.happened() == Happened::Unknown
                        && put.may_repeat()
                        && self.still_matters(started) =>
                {
                    sleep(PAUSE_MIN).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Renews the key until a response arrives in time.
    async fn confirm(&self, own: OwnWrite) -> Result<()> {
        let started = now();
        let mut slow_renewals = 0;
        while slow_renewals < EARLY_RENEWALS_MAX {
            let sent_at = now();
            match self.touch(own, self.client.timeout).await {
                Ok(()) if self.is_recent(sent_at) => {
                    self.extend(sent_at);
                    return Ok(());
                }
                Ok(()) => slow_renewals += 1,
                Err(error) if is_temporary(&error) && self.still_matters(started) => sleep(PAUSE_MIN).await,
                Err(error) => return Err(error),
            }
        }
        let Terms { key, ttl, .. } = &self.terms;
        let message = format!(
            "renewing {} takes longer than a third of its time to live of {ttl:?}; choose a longer time",
            quoted(key)
        );
        Err(Error::new(Reason::ClusterRefused, message))
    }

    async fn renew_until_lost(&self, own: OwnWrite) {
        let mut failures = FailureLog::new("renewing a lock or a registration");
        while !self.time_to_renew().is_zero() {
            // Renew it after a third of the time to live, so that there is enough time to retry.
            let left = self.shared.0.borrow().time_left();
            let third = self.terms.ttl / 3;
            let pause = left.saturating_sub(2 * third).max(PAUSE_MIN.min(third));
            let _ = timeout(pause, self.doubt.notified()).await;
            let sent_at = now();
            let renewed = self.touch(own, self.time_to_renew().min(TIMEOUT_DEFAULT)).await;
            failures.record(&renewed);
            match renewed {
                Ok(()) => self.extend(sent_at),
                Err(error) if error.reason == Reason::PreconditionFailed => {
                    self.shared.0.send_modify(|state| state.is_gone = true);
                }
                Err(error) if is_temporary(&error) => {}
                // Even a revoked permission may be restored before the key expires.
                Err(_) => sleep((self.terms.ttl / 10).min(PAUSE_MAX)).await,
            }
            self.log_loss();
        }
    }

    /// Returns for how long a renewal can still succeed.
    fn time_to_renew(&self) -> Duration {
        let state = self.shared.0.borrow();
        if state.is_gone || self.terms.recovery == Recovery::Never {
            state.time_left()
        } else {
            self.terms.ttl
        }
    }

    /// Records a successful write or renewal.
    fn extend(&self, sent_at: Duration) {
        let Terms { ttl, recovery, .. } = self.terms;
        // The check and the change are one step, so that a lock that anyone has seen as lost stays lost.
        self.shared.0.send_modify(|state| {
            let was_lost = state.granted.is_some() && !state.is_unwanted && state.time_left().is_zero();
            if was_lost && recovery == Recovery::Never {
                return;
            }
            state.recoveries += u64::from(was_lost);
            state.is_gone = false;
            // The end is 1 % early, because the clock of the partition's leader may run a little faster.
            state.held_until = sent_at.saturating_add(ttl - ttl / 100);
        });
    }

    /// Returns whether a write that was sent at this time leaves at least two thirds of the time to live.
    fn is_recent(&self, sent_at: Duration) -> bool {
        now().saturating_sub(sent_at) <= self.terms.ttl / 3
    }

    /// Returns whether anyone still wants the key, or would have to wait for it to expire.
    fn still_matters(&self, written_at: Duration) -> bool {
        !self.shared.0.borrow().is_unwanted || now().saturating_sub(written_at) < self.terms.ttl
    }

    async fn touch(&self, own: OwnWrite, timeout: Duration) -> Result<()> {
        let (client, Terms { key, ttl, .. }) = (self.client.with_timeout(timeout), &self.terms);
        client.touch_if(key.clone(), *ttl, Precondition::Etag(own.etag)).await.map(drop)
    }

    async fn delete(&self, own: OwnWrite) -> Result<()> {
        self.client.delete_if(self.terms.key.clone(), Precondition::Etag(own.etag)).await.map(drop)
    }
}

/// Leaves no caller waiting if the task is dropped before its end.
impl Drop for Keeper {
    fn drop(&mut self) {
        let stopped = || Error::new(Reason::OutcomeUnknown, "the Tokio runtime of the client has stopped");
        self.shared.0.send_modify(|state| {
            state.granted.get_or_insert_with(|| Err(stopped()));
            state.released.get_or_insert_with(|| Err(stopped()));
        });
    }
}

/// Returns whether a request that is harmless to repeat may succeed later.
pub(crate) fn is_temporary(error: &Error) -> bool {
    error.reason == Reason::OutcomeUnknown || may_retry(Kind::Read, error)
}
