//! Locks, which only one process can hold at a time. They are also used to elect a leader.
//!
//! A lock is a key with a time to live, which a background task renews. `docs/decisions/0033-counters-and-locks.md`
//! explains the protocol.

mod line;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::hex;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::{Client, Precondition, PutOptions};

/// Minimum pause between two renewals. It only matters after a failed renewal.
const RENEWAL_PAUSE_MIN: Duration = Duration::from_millis(100);

/// How many times a lock is renewed after a slow acquisition before the attempt fails.
const EARLY_RENEWALS_MAX: u32 = 3;

/// Maximum time until a process notices that it has lost its locks while the machine was suspended. Tokio's timers do
/// not count that time.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of bytes of the holder's value in an error.
const HOLDER_BYTES_MAX: usize = 128;

/// A clock that continues while the machine is suspended.
#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::Monotonic;

/// Returns the time since an arbitrary point in the past.
fn now() -> Duration {
    Duration::try_from(clock_gettime(CLOCK)).expect("this clock starts at 0 and only moves forward")
}

/// The options of [`lock_with`](Client::lock_with).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LockOptions {
    /// The value of the key while the lock is held, such as the address of the leader. By default, this is
    /// `HOST:PID:ID`, with a random id.
    pub value: Option<Bytes>,
    /// How long to wait while someone else holds the lock, or the cluster is unavailable. `None` means no limit, and
    /// zero means a single attempt.
    pub wait: Option<Duration>,
}

impl Client {
    /// Acquires a lock. Waits as long as someone else holds it. Waiters get it in the order of their arrival.
    ///
    /// The lock is a key with this name. It is renewed in the background until you release or drop it. If it can't be
    /// renewed for the duration `ttl`, it is lost, and someone else can acquire it. Choose at least 10 seconds, so that
    /// you keep the lock if a node fails.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn write_report(fencing_token: u64) {}
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let lock = client.lock("report", Duration::from_secs(10)).await?;
    /// tokio::select! {
    ///     () = write_report(lock.fencing_token()) => lock.release().await?,
    ///     () = lock.lost() => eprintln!("stopped writing, because the lock was lost"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A process can hang, and continue after it has lost its lock. To protect a resource from such a process, send the
    /// [fencing token](Lock::fencing_token) with each request to the resource, which must reject outdated tokens.
    ///
    /// If you drop the future before it completes, the lock may remain taken for the duration `ttl`.
    ///
    /// # Errors
    ///
    /// - [`ClusterRefused`](Reason::ClusterRefused): several writes in a row took longer than a third of `ttl`.
    /// - All errors that [`get`](Client::get) and [`put_with`](Client::put_with) can return, except for temporary
    ///   ones, which are retried.
    pub async fn lock(&self, name: impl Into<Bytes>, ttl: Duration) -> Result<Lock> {
        self.lock_with(name, ttl, LockOptions::default()).await
    }

    /// Acquires a lock like [`lock`](Client::lock), with a value that others can read, or with a limited waiting time.
    ///
    /// This elects a leader, and publishes its address:
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// use rushkv_client::LockOptions;
    ///
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let options = LockOptions { value: Some("10.0.0.1:7000".into()), ..LockOptions::default() };
    /// let leadership = client.lock_with("leader", Duration::from_secs(10), options).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`PreconditionFailed`](Reason::PreconditionFailed): someone else held the lock during the whole waiting time.
    /// - All errors that [`lock`](Client::lock) can return.
    pub async fn lock_with(
        &self,
        name: impl Into<Bytes>,
        ttl: Duration,
        options: LockOptions,
    ) -> Result<Lock> {
        self.lock_reporting(name.into(), ttl, options, |_| {}, std::future::pending()).await
    }

    /// Acquires a lock like [`lock_with`](Client::lock_with), and passes the reason for each wait to `on_wait`.
    /// Stops waiting when `cancelled` resolves.
    pub async fn lock_reporting(
        &self,
        name: Bytes,
        ttl: Duration,
        options: LockOptions,
        on_wait: impl FnMut(&Error),
        cancelled: impl Future<Output = ()>,
    ) -> Result<Lock> {
        let LockOptions { value, wait } = options;

        let has_id = value.is_none();
        let value = match value {
            Some(value) => value,
            None => holder_id()?,
        };
        let contender = Contender { client: self, name, ttl, value, has_id, is_ticket: false };
        line::acquire(contender, wait, on_wait, cancelled).await
    }
}

fn holder_id() -> Result<Bytes> {
    let id = hex::random().map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    Ok(format!("{host}:{}:{}", std::process::id(), &hex::encode("", &id)[..32]).into())
}

/// Tries to acquire a lock.
struct Contender<'a> {
    client: &'a Client,
    name: Bytes,
    ttl: Duration,
    value: Bytes,
    /// Whether the value contains a random id, which nobody else uses.
    has_id: bool,
    /// See [`Keeper::is_ticket`].
    is_ticket: bool,
}

impl Contender<'_> {
    /// Makes one attempt. Fails with [`Reason::PreconditionFailed`] if someone else holds the lock, or unless it `is_first`
    /// in line.
    async fn attempt(&self, is_first: bool) -> Result<Lock> {
        let taken = |holder: String| {
            let message = format!("someone else holds the lock {}{holder}", self.name.escape_ascii());
            Error::new(Reason::PreconditionFailed, message)
        };
        let acquired = match self.client.get(self.name.clone()).await? {
            None if is_first => self.create().await,
            None => {
                let message =
                    format!("someone else is next in line for the lock {}", self.name.escape_ascii());
                return Err(Error::new(Reason::PreconditionFailed, message));
            }
            // An earlier attempt had an unknown outcome, but acquired the lock. Renew it to find out how long it lasts.
            Some(record) if self.has_id && record.value == self.value => {
                self.confirm(record.create_revision).await
            }
            Some(record) => {
                let holder = record.value[..record.value.len().min(HOLDER_BYTES_MAX)].escape_ascii();
                let hint =
                    if record.ttl.is_none() { "; this key never expires, so it may be no lock" } else { "" };
                return Err(taken(format!(": {holder}{hint}")));
            }
        };
        acquired.map_err(|error| {
            if error.reason == Reason::PreconditionFailed { taken(String::new()) } else { error }
        })
    }

    /// Creates the key of the lock.
    async fn create(&self) -> Result<Lock> {
        let options = PutOptions { precondition: Precondition::Absent, ttl: Some(self.ttl) };
        let sent_at = now();
        let token = self.client.put_with(self.name.clone(), self.value.clone(), options).await?.revision;
        match self.is_recent(sent_at) {
            true => Ok(Lock::keep(self, token, sent_at)),
            // The lock may already be lost, for example if the put was repeated and returned its first outcome.
            false => self.confirm(token).await,
        }
    }

    /// Renews the key that this contender created, until a response arrives with enough time to live remaining.
    async fn confirm(&self, token: u64) -> Result<Lock> {
        let precondition = Precondition::CreateRevision(token);
        for _ in 0..EARLY_RENEWALS_MAX {
            let sent_at = now();
            self.client.touch_if(self.name.clone(), self.ttl, precondition).await?;
            if self.is_recent(sent_at) {
                return Ok(Lock::keep(self, token, sent_at));
            }
        }
        // If this fails, the key expires.
        let _ = self.client.delete_if(self.name.clone(), precondition).await;
        let message = format!(
            "renewing the lock {} takes longer than a third of its time to live of {:?}; choose a longer time",
            self.name.escape_ascii(),
            self.ttl
        );
        Err(Error::new(Reason::ClusterRefused, message))
    }

    /// Returns whether a write that was sent at this time leaves at least two thirds of the time to live.
    fn is_recent(&self, sent_at: Duration) -> bool {
        now().saturating_sub(sent_at) <= self.ttl / 3
    }
}

/// Sends the result of the release to the caller.
type Reply = oneshot::Sender<Result<()>>;

/// A lock that this process has acquired. If you drop it, it is released in the background.
#[derive(Debug)]
pub struct Lock {
    fencing_token: u64,
    /// The time at which the lock is lost unless it is renewed.
    held_until: Arc<watch::Sender<Duration>>,
    /// The task that renews the lock releases it when this sender is used or dropped.
    release: oneshot::Sender<Reply>,
}

impl Lock {
    /// Starts to renew a lock. `sent_at` is the time at which the request that acquired the lock was sent.
    fn keep(contender: &Contender<'_>, fencing_token: u64, sent_at: Duration) -> Lock {
        let Contender { client, name, ttl, .. } = contender;
        let held_until = Arc::new(watch::Sender::new(end_of(sent_at, *ttl)));
        let (release, released) = oneshot::channel();
        let keeper = Keeper {
            client: Client::clone(client),
            name: name.clone(),
            ttl: *ttl,
            precondition: Precondition::CreateRevision(fencing_token),
            held_until: held_until.clone(),
            is_ticket: contender.is_ticket,
        };
        tokio::spawn(keeper.run(released));
        Lock { fencing_token, held_until, release }
    }

    /// Returns a number that increases with each new holder of the lock. A resource that remembers the largest number
    /// can reject requests from earlier holders.
    pub fn fencing_token(&self) -> u64 {
        self.fencing_token
    }

    /// Returns how long the lock remains held without another renewal. This is zero once the lock is lost.
    pub fn time_left(&self) -> Duration {
        left(&self.held_until)
    }

    /// Returns whether the lock is still held.
    pub fn is_held(&self) -> bool {
        !self.time_left().is_zero()
    }

    /// Returns whether a renewal has found that the key was deleted, or belongs to someone else.
    pub fn was_taken_away(&self) -> bool {
        self.held_until.borrow().is_zero()
    }

    /// Waits until the lock is lost, because it could not be renewed or because someone has deleted the key.
    pub async fn lost(&self) {
        self.time_left_below(Duration::ZERO).await;
    }

    /// Waits until [`time_left`](Lock::time_left) is at most `limit`. Use this to stop your work before the lock is
    /// lost. While renewals succeed, about two thirds of the time to live are always left.
    pub async fn time_left_below(&self, limit: Duration) {
        let mut renewals = self.held_until.subscribe();
        loop {
            renewals.mark_unchanged();
            let Some(pause) = self.time_left().checked_sub(limit).filter(|pause| !pause.is_zero()) else {
                return;
            };
            // Check again after a renewal or when the pause ends.
            let _ = timeout(pause.min(CHECK_INTERVAL), renewals.changed()).await;
        }
    }

    /// Releases the lock, so that someone else can acquire it immediately.
    ///
    /// # Errors
    ///
    /// - [`PreconditionFailed`](Reason::PreconditionFailed): the lock was lost before. Someone else may have held it in
    ///   the meantime.
    /// - All errors that [`delete`](Client::delete) can return. The lock then remains taken until its time to live is
    ///   over.
    pub async fn release(self) -> Result<()> {
        let (reply, result) = oneshot::channel();
        // Ignore a failed send: if the task has ended, `result` returns an error, too.
        let _ = self.release.send(reply);
        let ended = |_| Err(Error::new(Reason::OutcomeUnknown, "the Tokio runtime of the lock has stopped"));
        result.await.unwrap_or_else(ended)
    }
}

/// Returns when a lock will be lost if its last renewal was sent at `sent_at`. The result is 1 % early, because the
/// local clock and the partition leader's clock may run at slightly different speeds.
fn end_of(sent_at: Duration, ttl: Duration) -> Duration {
    sent_at.saturating_add(ttl - ttl / 100)
}

fn left(held_until: &watch::Sender<Duration>) -> Duration {
    held_until.borrow().saturating_sub(now())
}

/// Renews a lock, and releases it at the end.
struct Keeper {
    client: Client,
    name: Bytes,
    ttl: Duration,
    /// A ticket protects nothing, so it is only lost once its key is gone. It keeps its place during an outage.
    is_ticket: bool,
    /// Holds only as long as this holder has the lock, so a delayed request can't affect the next holder.
    precondition: Precondition,
    held_until: Arc<watch::Sender<Duration>>,
}

impl Keeper {
    async fn run(self, released: oneshot::Receiver<Reply>) {
        let reply = match select(released, pin!(self.renew())).await {
            Either::Left((reply, _)) => reply,
            Either::Right(((), released)) => released.await,
        };
        let deleted = self.client.delete_if(self.name.clone(), self.precondition).await;
        // There is no reply if the lock was dropped.
        if let Ok(reply) = reply {
            // Ignore a failed send: the caller has stopped waiting.
            let _ = reply.send(deleted.map(drop));
        }
    }

    /// Returns for how long a renewal can still succeed.
    fn time_to_renew(&self) -> Duration {
        if self.is_ticket && !self.held_until.borrow().is_zero() { self.ttl } else { left(&self.held_until) }
    }

    /// Renews the lock until it is lost.
    async fn renew(&self) {
        loop {
            let left_before = left(&self.held_until);
            if self.time_to_renew().is_zero() {
                return;
            }
            // Renew it after a third of the time to live, so that there is enough time to retry.
            sleep(left_before.saturating_sub(self.ttl / 3 * 2).max(RENEWAL_PAUSE_MIN)).await;
            let sent_at = now();
            let client = self.client.with_timeout(self.time_to_renew().min(self.client.timeout()));
            match client.touch_if(self.name.clone(), self.ttl, self.precondition).await {
                // A lost lock is never regained, because the holder may already know that it was lost.
                Ok(_) if !self.time_to_renew().is_zero() => {
                    self.held_until.send_replace(end_of(sent_at, self.ttl));
                }
                Err(error) if error.reason == Reason::PreconditionFailed => {
                    self.held_until.send_replace(Duration::ZERO);
                }
                // Retry all other errors. Even a revoked permission may be restored before the lock expires.
                Ok(_) | Err(_) => {}
            }
        }
    }
}
