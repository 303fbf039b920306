//! Holds back the writes of a partition between the two rounds of a cut. A barrier only makes it likely that the cut
//! succeeds, so it can end at any time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::refused;
use crate::error::{Error, Reason, Result};
use crate::{raft, runtime};

/// The minimum time from one hold to the next.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The bounds for the time after which a barrier ends without the second round.
const LIMIT_MIN: Duration = Duration::from_millis(30);
const LIMIT_MAX: Duration = Duration::from_millis(400);

/// Returns how long a barrier may last, given the duration of the one before. All partitions wait for the slowest, so a cut that
/// takes far longer than usual gives up. Its next attempt gets more time.
fn limit(previous: Option<Duration>) -> Duration {
    previous.map_or(LIMIT_MAX, |took| (took * 3).clamp(LIMIT_MIN, LIMIT_MAX))
}

#[derive(Debug, Default)]
pub struct Barrier {
    started_at: Mutex<Option<Instant>>,
    took: Arc<Mutex<Option<Duration>>>,
    end: Mutex<Option<oneshot::Sender<()>>>,
}

impl Barrier {
    /// Fails if the last barrier is too recent. All partitions must pass this before any of them holds. Otherwise, attempts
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
        let (limit, took) = (limit(*self.took.lock()), self.took.clone());
        let Ok(held) = timeout(limit, group.hold_proposals()).await else {
            *took.lock() = Some(limit);
            return Err(refused(format!("no cut is possible now: writes took over {limit:.0?}")));
        };
        let (end, ended) = oneshot::channel();
        *self.end.lock() = Some(end);
        runtime::spawn(async move {
            drop((timeout_at(now + limit, ended).await, held));
            *took.lock() = Some(now.elapsed());
        });
        Ok(())
    }

    /// The writes continue when the result is dropped.
    pub(super) fn take(&self) -> Option<oneshot::Sender<()>> {
        self.end.lock().take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holds_stay_short_unless_they_keep_running_out() {
        let limits = std::iter::successors(Some(Duration::from_millis(3)), |took| Some(limit(Some(*took))));
        assert_eq!(limits.map(|it| it.as_millis()).take(6).collect::<Vec<_>>(), [3, 30, 90, 270, 400, 400]);
    }
}
