//! Keys that live as long as their process.

use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use rushkv_protocol::error::{Error, Reason, Result};
use tokio::time::timeout;

use crate::lease::{Lease, Recovery, Start, Terms};
use crate::{Client, Precondition};

impl Client {
    /// Sets a key that exists as long as this process does, such as the address of a service.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn serve() {}
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let registration = client.register("services/web/host1", "10.0.0.1:80", Duration::from_secs(10)).await?;
    /// serve().await;
    /// registration.close().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// This overwrites the key, so a restarted process need not wait for its predecessor's key to expire. The key is renewed in
    /// the background, and expires `ttl` after the process has died.
    ///
    /// If the key expires in an outage, or someone deletes it, it is written again. If someone overwrites it, it is neither renewed
    /// nor deleted, and only written again once that value is gone.
    ///
    /// # Errors
    ///
    /// - [`ClusterRefused`](Reason::ClusterRefused): several writes in a row took longer than a third of `ttl`.
    /// - All errors that [`put_with`](Client::put_with) can return. If the key was written nevertheless, it is deleted again.
    pub async fn register(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Registration> {
        let terms = Terms { key: key.into(), value: value.into(), ttl, recovery: Recovery::Rewrite };
        let lease = timeout(self.timeout, Lease::acquire(self, terms, Start::Put(Precondition::None)));
        let late = |_| {
            let message = format!(
                "{}: no response to the registration before the deadline",
                self.endpoints().join(", ")
            );
            Err(Error::new(Reason::OutcomeUnknown, message))
        };
        Ok(Registration { lease: self.traced("register", lease.unwrap_or_else(late)).await? })
    }
}

/// A key from [`Client::register`]. If you drop it, it is deleted in the background.
#[derive(Debug)]
pub struct Registration {
    lease: Lease,
}

impl Registration {
    /// Returns whether the key is known to exist with this process's value.
    pub fn is_registered(&self) -> bool {
        !self.lease.time_left().is_zero()
    }

    /// Returns how often the key was lost: it was deleted or overwritten, or could not be renewed within its time to live.
    pub fn losses(&self) -> u64 {
        self.lease.losses()
    }

    /// Waits until the key is lost or closed. Returns immediately while it is not registered.
    pub async fn lost(&self) {
        self.lease.time_left_below(Duration::ZERO).await;
    }

    /// Deletes the key, unless someone else has overwritten it.
    ///
    /// # Errors
    ///
    /// The errors of [`delete`](Client::delete). The key then remains until its time to live is over.
    pub async fn close(&self) -> Result<()> {
        match self.lease.release().await {
            Err(error) if error.reason == Reason::PreconditionFailed => Ok(()),
            result => result,
        }
    }
}
