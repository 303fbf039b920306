//! Lets the partitions that a node leads take turns to remove expired records.
//!
//! If many records expire at the same time, all partitions remove them with the same pauses. They share the log's
//! fsyncs, so their removals would end together and start together again. Other calls would then wait for all of them.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time between the starts of two removals. It is about as long as a removal takes.
const TURN: Duration = Duration::from_millis(3);

/// The start of the next free turn. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct RemovalSchedule(Arc<Mutex<Option<Instant>>>);

impl RemovalSchedule {
    /// Reserves the next free turn, and returns its start, but no time after `latest`. A turn ends after a fixed time,
    /// so a partition that can't commit its removal does not delay the others.
    pub(super) fn reserve(&self, latest: Instant) -> Instant {
        let mut next = self.0.lock();
        let now = Instant::now();
        let start = next.map_or(now, |next| next.min(latest).max(now));
        *next = (*next).max(Some(start + TURN));
        start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn removals_start_one_after_another_but_never_too_late() {
        let (schedule, now) = (RemovalSchedule::default(), Instant::now());
        let starts = [(); 4].map(|()| schedule.clone().reserve(now + 2 * TURN) - now);
        assert_eq!(starts, [Duration::ZERO, TURN, 2 * TURN, 2 * TURN]);
        tokio::time::advance(10 * TURN).await;
        assert_eq!(schedule.reserve(now + 20 * TURN), Instant::now(), "unused turns are not saved");
    }
}
