//! Records the current problems of this node and when each of them started.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::runtime::unix_ms;
use crate::types::{GroupId, NodeId};

/// What a problem is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// A problem on this node, identified by its reason.
    Own(&'static str),
    /// A replica on another node that is missing from a group led by this node.
    Missing(GroupId, NodeId),
    /// A member that this node is not connected to.
    Unreachable(NodeId),
    /// A member whose disk or links are much worse than those of others.
    Impaired(NodeId),
    /// A member that is leaving the cluster.
    Leaving(NodeId),
    /// A member that an operator has drained.
    Drained(NodeId),
    /// A group led by this node does not have its desired members yet.
    Moving,
    /// An operator has paused all moves.
    Paused,
}

/// The current problems, and when each of them started. Updated once a second.
#[derive(Debug, Default)]
pub(super) struct Tracker(Mutex<BTreeMap<Subject, Start>>);

/// When a problem started, and how long it has to last before it is reported.
#[derive(Debug, Clone, Copy)]
struct Start {
    at: Instant,
    delay: Duration,
}

impl Start {
    /// Returns whether the problem has lasted longer than its delay.
    fn is_due(&self) -> bool {
        self.at.elapsed() >= self.delay
    }
}

impl Tracker {
    /// Replaces the current problems. Each one is paired with its reporting delay. If the delay changes, a problem that
    /// is already due remains due, so that a replica that was silent counts as missing until it has caught up. Any
    /// other problem starts over, so that a new leader ignores a short lag after the first response.
    ///
    /// A missing replica has been missing at least since its node became unreachable. Even a new leader knows when that
    /// was.
    pub(super) fn update(&self, present: impl Iterator<Item = (Subject, Duration)>) {
        let mut known = self.0.lock();
        let now = Instant::now();
        let start = |(subject, delay): (Subject, Duration)| {
            let cause = match subject {
                Subject::Missing(_, node) => Some(Subject::Unreachable(node)),
                _ => None,
            };
            let earlier = [Some(subject), cause].into_iter().flatten().filter_map(|one| known.get(&one));
            let earlier = earlier.filter(|earlier| earlier.delay == delay || earlier.is_due());
            let start = earlier.fold(Start { at: now, delay }, |start, earlier| Start {
                at: start.at.min(earlier.at),
                delay: start.delay.min(earlier.delay),
            });
            (subject, start)
        };
        *known = present.map(start).collect();
    }

    /// Returns when the problem started, in milliseconds since the Unix epoch. Returns the current time if the problem
    /// has not been recorded yet.
    pub fn since(&self, subject: Subject) -> u64 {
        let known = self.0.lock();
        let lasts = known.get(&subject).map_or(0, |start| start.at.elapsed().as_millis());
        unix_ms().saturating_sub(u64::try_from(lasts).unwrap_or(u64::MAX))
    }

    /// Returns the members that this node is not connected to, and how long each has been disconnected.
    pub fn unreachable(&self) -> BTreeMap<NodeId, Duration> {
        let known = self.0.lock();
        let silence = |(subject, start): (&Subject, &Start)| match subject {
            Subject::Unreachable(number) => Some((*number, start.at.elapsed())),
            _ => None,
        };
        known.iter().filter_map(silence).collect()
    }

    /// Returns whether the problem has lasted longer than its delay.
    pub(super) fn is_due(&self, subject: Subject) -> bool {
        let known = self.0.lock();
        known.get(&subject).is_some_and(Start::is_due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::status::replicas::{BURST_MAX, Lack, SILENT_MAX};

    #[tokio::test(start_paused = true)]
    async fn short_lags_are_ignored_unless_the_replica_was_silent() {
        let (slow, restarted) =
            (Subject::Missing(GroupId(1), NodeId(2)), Subject::Missing(GroupId(1), NodeId(3)));
        let tracker = Tracker::default();
        let update = |second: Lack, third: Lack| {
            tracker.update([(slow, second.delay()), (restarted, third.delay())].into_iter());
            (tracker.is_due(slow), tracker.is_due(restarted))
        };
        assert_eq!(update(Lack::Behind, Lack::Silent), (false, true));
        tokio::time::advance(BURST_MAX / 2).await;
        assert_eq!(update(Lack::Behind, Lack::Behind), (false, true));
        tokio::time::advance(BURST_MAX / 2).await;
        assert_eq!(update(Lack::Behind, Lack::Behind), (true, true));
        tracker.update(std::iter::empty());
        assert_eq!(update(Lack::Behind, Lack::Behind), (false, false), "both had caught up");
    }

    #[tokio::test(start_paused = true)]
    async fn replicas_have_time_for_their_first_response_unless_their_node_is_unreachable() {
        let (connected, down) =
            (Subject::Missing(GroupId(1), NodeId(2)), Subject::Missing(GroupId(1), NodeId(3)));
        let unreachable = (Subject::Unreachable(NodeId(3)), Duration::ZERO);
        let tracker = Tracker::default();
        tracker.update([unreachable].into_iter());
        let update = |lack: Lack| {
            tracker.update([unreachable, (connected, lack.delay()), (down, lack.delay())].into_iter());
            (tracker.is_due(connected), tracker.is_due(down))
        };
        assert_eq!(update(Lack::NoResponseYet), (false, true));
        tokio::time::advance(SILENT_MAX / 2).await;
        assert_eq!(update(Lack::Behind), (false, true));
        tokio::time::advance(BURST_MAX / 2).await;
        assert_eq!(update(Lack::Behind), (false, true), "a short lag after the first response");
        assert_eq!(update(Lack::NoResponseYet), (false, true), "the leader was elected again");
        tokio::time::advance(SILENT_MAX).await;
        assert_eq!(update(Lack::NoResponseYet), (true, true));
        assert_eq!(update(Lack::Behind), (true, true), "it was silent, and is catching up");
    }

    #[tokio::test(start_paused = true)]
    async fn a_problem_keeps_its_start_time() {
        let (first, second) = (Subject::Own("DISK_LOW"), Subject::Unreachable(NodeId(2)));
        let tracker = Tracker::default();
        tracker.update([(first, Duration::ZERO)].into_iter());
        tokio::time::advance(Duration::from_secs(3600)).await;
        tracker.update([(first, Duration::ZERO), (second, Duration::ZERO)].into_iter());
        assert!(tracker.since(first) + 3_000_000 < tracker.since(second));
        let before = tracker.since(first);
        tracker.update(std::iter::empty());
        assert!(before + 3_000_000 < tracker.since(first), "the problem is solved");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_knows_since_when_the_node_of_a_missing_replica_is_unreachable() {
        let (node, replica) = (Subject::Unreachable(NodeId(2)), Subject::Missing(GroupId(1), NodeId(2)));
        let tracker = Tracker::default();
        tracker.update([(node, Duration::ZERO)].into_iter());
        tokio::time::advance(Duration::from_secs(3600)).await;
        tracker.update([(node, Duration::ZERO), (replica, Duration::ZERO)].into_iter());
        assert!(tracker.since(replica) + 3_000_000 < unix_ms());
        tracker.update([(replica, Lack::Behind.delay())].into_iter());
        assert!(tracker.since(replica) + 3_000_000 < unix_ms(), "the node is back, and catching up");
        assert!(tracker.is_due(replica));
    }
}
