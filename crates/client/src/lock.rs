//! Locks, which only one process can hold at a time. They are also used to elect a leader.
//!
//! A lock is a [lease](crate::lease) on a key that did not exist. `docs/decisions/expiry-and-locks.md` explains the
//! protocol.

mod line;

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::hex;

use super::lease::{Lease, OwnWrite, Recovery, Start, Terms};
use super::{Client, Condition, Precondition, PutOptions, Write};

/// Maximum number of bytes of the holder's value in an error.
const HOLDER_BYTES_MAX: usize = 128;

/// The options of [`lock_with`](Client::lock_with).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LockOptions {
    /// The value of the key while the lock is held, such as the address of the leader. By default, this is
    /// `HOST:PID:ID`, with a random id.
    pub value: Option<Bytes>,
    /// How long to wait while someone else holds the lock, or the cluster is unavailable. `None` means no limit, and
    /// zero means a single attempt within the client's timeout. Otherwise, the first attempt gets at least 0.8 seconds.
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
    /// You can drop the future at any moment. If it has already taken the lock, that is released in the background.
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
        self.lock_reporting(name.into(), ttl, options, |_| {}).await
    }

    /// Acquires a lock like [`lock_with`](Client::lock_with), and passes the reason for each wait to `on_wait`.
    ///
    /// # Errors
    ///
    /// The same errors as [`lock_with`](Client::lock_with).
    pub async fn lock_reporting(
        &self,
        name: Bytes,
        ttl: Duration,
        options: LockOptions,
        on_wait: impl FnMut(&Error),
    ) -> Result<Lock> {
        let LockOptions { value, wait } = options;
        let has_id = value.is_none();
        let value = match value {
            Some(value) => value,
            None => holder_id()?,
        };
        // Otherwise, a wrong argument would only show once the lock is free.
        Write::put_with(name.clone(), value.clone(), PutOptions { ttl: Some(ttl), ..PutOptions::default() })
            .check()?;

        let terms = Terms { key: name.clone(), value, ttl, recovery: Recovery::Never };
        let contender = Contender { client: &self.untraced(), terms, has_id };
        let acquired = self.traced("lock", line::acquire(contender, wait, on_wait));
        match select(pin!(self.inner.leases.released.notified()), pin!(acquired)).await {
            Either::Left(_) => Err(Error::new(Reason::Unavailable, "the client has released all its locks")),
            Either::Right((lease, _)) => Ok(Lock { name, lease: lease? }),
        }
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
    terms: Terms,
    /// Whether the key or the value contains a random id, which nobody else uses.
    has_id: bool,
}

impl Contender<'_> {
    /// Makes one attempt. Fails with [`Reason::PreconditionFailed`] if someone else holds the lock, or unless it `is_first`
    /// in line.
    async fn attempt(&self, is_first: bool) -> Result<Lease> {
        let name = self.terms.key.escape_ascii();
        let taken = |holder: String| {
            Error::new(Reason::PreconditionFailed, format!("someone else holds the lock {name}{holder}"))
        };
        let acquired = match self.client.get(self.terms.key.clone()).await? {
            None if is_first => self.create().await,
            None => {
                let message = format!("someone else is next in line for the lock {name}");
                return Err(Error::new(Reason::PreconditionFailed, message));
            }
            // An earlier attempt has acquired the lock, and the nodes had forgotten its request id before it could find out.
            Some(record) if self.has_id && record.value == self.terms.value => {
                let own = OwnWrite { revision: record.create_revision, etag: record.etag };
                Lease::acquire(self.client, self.terms.clone(), Start::Adopt(own)).await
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

    async fn create(&self) -> Result<Lease> {
        Lease::acquire(self.client, self.terms.clone(), Start::Put(Precondition::Absent)).await
    }
}

/// A lock that this process has acquired. If you drop it, it is released in the background.
#[derive(Debug)]
pub struct Lock {
    name: Bytes,
    lease: Lease,
}

impl Lock {
    /// Returns a number that increases with each new holder of the lock. A resource that remembers the largest number
    /// can reject requests from earlier holders.
    pub fn fencing_token(&self) -> u64 {
        self.lease.first.revision
    }

    /// Returns the condition for a [transaction](Client::txn) that must only run while this holder has the lock.
    pub fn condition(&self) -> Condition {
        Condition::Etag(self.name.clone(), self.lease.first.etag)
    }

    /// Returns how long the lock remains held without another renewal. This is zero once the lock is lost or released.
    pub fn time_left(&self) -> Duration {
        self.lease.time_left()
    }

    /// Returns whether the lock is still held. A lost lock is never held again.
    pub fn is_held(&self) -> bool {
        !self.time_left().is_zero()
    }

    /// Returns whether the key is known to have been deleted or overwritten.
    pub fn was_taken_away(&self) -> bool {
        self.lease.is_gone()
    }

    /// Waits until the lock is no longer held: it could not be renewed, someone has deleted or overwritten the key, or it
    /// was released. A holder that is connected learns of a deletion within a second.
    pub async fn lost(&self) {
        self.time_left_below(Duration::ZERO).await;
    }

    /// Waits until [`time_left`](Lock::time_left) is at most `limit`. Use this to stop your work before the lock is
    /// lost. While renewals succeed, about two thirds of the time to live are always left.
    pub async fn time_left_below(&self, limit: Duration) {
        self.lease.time_left_below(limit).await;
    }

    /// Releases the lock, so that someone else can acquire it immediately. Another call returns the same result.
    ///
    /// # Errors
    ///
    /// - [`PreconditionFailed`](Reason::PreconditionFailed): the lock was lost before. Someone else may have held it in
    ///   the meantime.
    /// - All errors that [`delete`](Client::delete) can return. The lock then remains taken until its time to live is
    ///   over.
    pub async fn release(&self) -> Result<()> {
        self.lease.release().await
    }
}
