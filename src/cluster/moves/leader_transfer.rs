//! Limits how often a group's leadership is transferred. The pause between transfers grows if the new leader steps down
//! immediately, as a suspect replica does.

use std::time::Duration;

use rushkv_protocol::backoff::Backoff;
use tokio::time::Instant;

use crate::dev_build;
use crate::types::ReplicaId;

/// Minimum time between leadership transfers in a group, and between an election and a transfer.
const PAUSE: Duration = Duration::from_secs(10);
/// Maximum pause between transfers to a replica that can't serve requests.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// An impaired leader waits this many times less, because calls may fail until it has transferred.
const URGENCY: u32 = 5;

/// A replica that steps down within this time is assumed to be unable to serve requests. A suspect replica steps down
/// within a second.
const RETURNED_WITHIN: Duration = Duration::from_secs(5);

/// This node's leadership transfers in one group.
#[derive(Debug)]
pub(super) struct Transfers {
    last: Instant,
    handed_over: Option<Instant>,
    to: Option<ReplicaId>,
    /// The delay before the next transfer to the same replica.
    backoff: Backoff,
}

impl Transfers {
    pub(crate) fn new(now: Instant) -> Transfers {
        Transfers { last: now, handed_over: None, to: None, backoff: Backoff::new(PAUSE, PAUSE_MAX) }
    }

    /// Records that this node has become the leader.
    pub(super) fn elected(&mut self, now: Instant) {
        // Don't transfer the leadership right back: the previous leader may have stepped down because it is shutting
        // down.
        self.last = now;
        // Keep the delay if this node's last leadership did not end with a transfer: another replica may have been the
        // leader in between.
        if let Some(then) = self.handed_over.take() {
            self.backoff.record(now - then >= RETURNED_WITHIN);
        }
    }

    /// Returns whether a transfer to this replica is due. If it is, also records the transfer.
    pub(crate) fn is_due(&mut self, to: ReplicaId, now: Instant) -> bool {
        self.is_due_with(1, to, now)
    }

    /// Like [`Transfers::is_due`], for a leader that is impaired.
    pub(crate) fn is_urgently_due(&mut self, to: ReplicaId, now: Instant) -> bool {
        self.is_due_with(URGENCY, to, now)
    }

    fn is_due_with(&mut self, urgency: u32, to: ReplicaId, now: Instant) -> bool {
        let is_same = self.to == Some(to);
        let backoff = if is_same { self.backoff.clone() } else { Backoff::new(PAUSE, PAUSE_MAX) };
        let is_due = now - self.last >= dev_build::pause(backoff.delay() / urgency);
        if is_due {
            *self = Transfers { last: now, handed_over: Some(now), to: Some(to), backoff };
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const TO: ReplicaId = ReplicaId(7);

    #[test]
    fn transfers_are_ten_seconds_apart_unless_they_are_urgent() {
        let began = Instant::now();
        let mut transfers = Transfers::new(began);
        assert!(!transfers.is_due(TO, began + 9 * SECOND) && transfers.is_due(TO, began + 10 * SECOND));
        assert!(!transfers.is_due(TO, began + 19 * SECOND), "a failed transfer is not repeated immediately");
        assert!(transfers.is_due(TO, began + 20 * SECOND));
        assert!(!transfers.is_urgently_due(TO, began + 21 * SECOND));
        assert!(transfers.is_urgently_due(TO, began + 22 * SECOND));
    }

    #[test]
    fn the_pause_grows_for_a_replica_that_returns_the_leadership() {
        let mut now = Instant::now();
        let mut transfers = Transfers::new(now);
        let mut waits = Vec::new();
        for turn in 0..9 {
            let began = now;
            while !transfers.is_due(TO, now) {
                now += SECOND;
            }
            waits.push((now - began).as_secs());
            now += SECOND;
            transfers.elected(now);
            if turn == 3 {
                // A third replica led in the meantime, and was killed.
                transfers.elected(now);
            }
        }
        assert_eq!(waits, [10, 20, 40, 80, 160, 320, 600, 600, 600]);
        // This time, the replica remains the leader for a while.
        assert!(transfers.is_due(TO, now + PAUSE_MAX));
        now += PAUSE_MAX + RETURNED_WITHIN;
        transfers.elected(now);
        assert!(transfers.is_due(TO, now + PAUSE));
    }

    #[test]
    fn the_pause_does_not_apply_to_other_replicas() {
        let mut now = Instant::now();
        let mut transfers = Transfers::new(now);
        for _ in 0..3 {
            now += 60 * SECOND;
            assert!(transfers.is_due(TO, now));
            transfers.elected(now + SECOND);
        }
        let other = ReplicaId(8);
        assert!(!transfers.is_due(TO, now + 11 * SECOND) && transfers.is_due(other, now + 11 * SECOND));
        // After a transfer to another replica, the pause for the first one is back to normal, because it may have been
        // rebuilt in the meantime.
        assert!(transfers.is_due(TO, now + 21 * SECOND));
    }
}
