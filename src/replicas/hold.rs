//! Holds back the writes of a partition between the two rounds of a cut. A hold only makes it likely that the cut
//! succeeds, so it can end at any time.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::refused;
use crate::error::{Error, Reason, Result};
use crate::{raft, runtime};

/// The minimum time from one hold to the next.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// How long to wait for the writes in flight. All other partitions wait, too.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// A hold ends after this time if the second round does not arrive.
const HOLD_MAX: Duration = Duration::from_millis(400);

#[derive(Debug, Default)]
pub struct Hold {
    started_at: Mutex<Option<Instant>>,
    end: Mutex<Option<oneshot::Sender<()>>>,
}

impl Hold {
    /// Fails if the last hold is too recent. All partitions must pass this before any of them holds. Otherwise, attempts
    /// could forever find one half or the other too recent.
    pub(super) fn check(&self) -> Result<()> {
        match self.started_at.lock().is_some_and(|last| last.elapsed() < INTERVAL_MIN) {
            true => Err(Error::new(Reason::Overloaded, "the cluster allows one cut per second")),
            false => Ok(()),
        }
    }

    pub(super) async fn start(&self, group: &raft::Group) -> Result<()> {
        self.check()?;
        let now = *self.started_at.lock().insert(Instant::now());
        let held = timeout(DRAIN_TIMEOUT, group.hold_proposals()).await;
        let held = held.map_err(|_| {
            refused(format!("no cut is possible while writes take longer than {DRAIN_TIMEOUT:?}"))
        })?;
        let (end, ended) = oneshot::channel();
        *self.end.lock() = Some(end);
        runtime::spawn(async move { drop((timeout_at(now + HOLD_MAX, ended).await, held)) });
        Ok(())
    }

    /// The writes continue when the result is dropped.
    pub(super) fn take(&self) -> Option<oneshot::Sender<()>> {
        self.end.lock().take()
    }
}
