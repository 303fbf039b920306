//! Determines how much of a group's log is kept after a checkpoint, in case other replicas still need the entries.
//!
//! If a follower needs entries that have been purged, it receives a snapshot instead. That is appropriate after a long
//! absence, but wasteful after a restart.

use rushkv_base::types::ReplicaId;

/// Limits for how much of the log is kept, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Retention {
    /// Size of the tail that is kept even if no replica is known to need it. Followers keep a tail too, because they
    /// may become the leader and do not know how far behind the other replicas are.
    pub tail_bytes: u64,
    /// Maximum size of the entries that are kept for a follower that lags behind.
    pub lag_bytes: u64,
    /// Size of the entries that can always be kept for a follower that is receiving a snapshot. Without the entries
    /// after the snapshot, the follower could not catch up, and would need another one.
    pub snapshot_bytes: u64,
}

impl Retention {
    /// `tail_bytes` covers one or two seconds of writes to a busy group. Even summed over all groups on a node, this is
    /// small compared to the 64 MiB of log written between checkpoints.
    ///
    /// `lag_bytes` is the point at which sending a snapshot of a typical partition is no more expensive than sending
    /// the entries. With 16 groups, at most 512 MiB are kept for lagging followers.
    pub const DEFAULT: Retention =
        Retention { tail_bytes: 1024 * 1024, lag_bytes: 32 * 1024 * 1024, snapshot_bytes: 256 * 1024 * 1024 };

    /// Keeps less of the log for lagging followers. They receive a snapshot instead, which takes no additional disk
    /// space.
    pub fn on_low_disk(self) -> Retention {
        Retention { lag_bytes: self.lag_bytes.min(self.tail_bytes), ..self }
    }
}

/// What the leader knows about another replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Follower {
    pub replica: ReplicaId,
    /// Index of the last entry that is durable on the replica, or 0 if unknown.
    pub matched: u64,
    /// Index of the last entry in the snapshot that the replica is receiving, if any.
    pub snapshot: Option<u64>,
}

/// The state of a group at the time of a purge.
#[derive(Debug, Clone)]
pub(crate) struct PurgeInput {
    /// Index of the last entry that is covered by a durable checkpoint. Later entries are never purged.
    pub upto: u64,
    /// Whether this replica is the only member.
    pub alone: bool,
    /// Whether nothing has been written since the last checkpoint. An idle group keeps no tail. Otherwise, the
    /// write-ahead log would copy the same entries to a new segment again and again.
    pub idle: bool,
    /// Index of the first entry that may be kept for a lagging follower. This caps the number of retained entries, each
    /// of which takes up memory.
    pub first_for_lagging: u64,
    /// Like [`Retention::snapshot_bytes`], but subject to the cap on the number of entries.
    pub snapshot_log_bytes: u64,
    /// The other replicas, or `None` if this replica is not the leader.
    pub followers: Option<Vec<Follower>>,
}

impl Retention {
    /// Returns the index of the last entry to purge. `tail(n)` returns the index of the first entry in the last `n`
    /// bytes of the log.
    pub(crate) fn purge_to(&self, input: &PurgeInput, tail: impl Fn(u64) -> u64) -> Option<u64> {
        if input.alone {
            return Some(input.upto);
        }
        let mut keep_from = input.upto + 1;
        if !input.idle {
            keep_from = keep_from.min(tail(self.tail_bytes));
        }
        for follower in input.followers.iter().flatten() {
            let (has, first) = match follower.snapshot {
                Some(snapshot) => {
                    let first = tail(input.snapshot_log_bytes).max(input.first_for_lagging);
                    (follower.matched.max(snapshot), tail(self.snapshot_bytes).min(first))
                }
                None => (follower.matched, tail(self.lag_bytes).max(input.first_for_lagging)),
            };
            // If no entry is known to be durable on the follower, it may need even the first entry, which contains the
            // initial members.
            let lacks = if has == 0 { 0 } else { has + 1 };
            keep_from = keep_from.min(lacks.max(first));
        }
        keep_from.checked_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETENTION: Retention = Retention { tail_bytes: 10, lag_bytes: 100, snapshot_bytes: 1000 };

    /// Calls [`Retention::purge_to`] for a log that ends at index 5000 and in which every entry takes one byte.
    fn purge_to(input: PurgeInput) -> Option<u64> {
        RETENTION.purge_to(&input, |bytes| 5001 - bytes)
    }

    fn follower(matched: u64, snapshot: Option<u64>) -> Follower {
        Follower { replica: ReplicaId(2), matched, snapshot }
    }

    fn input(upto: u64) -> PurgeInput {
        PurgeInput {
            upto,
            alone: false,
            idle: false,
            first_for_lagging: 0,
            snapshot_log_bytes: 0,
            followers: Some(Vec::new()),
        }
    }

    #[test]
    fn keeps_entries_that_other_replicas_need() {
        let led =
            |upto, followers: &[Follower]| PurgeInput { followers: Some(followers.to_vec()), ..input(upto) };
        let cases = [
            ("the only member keeps nothing", PurgeInput { alone: true, ..input(5000) }, 5000),
            ("a follower keeps a tail", PurgeInput { followers: None, ..input(5000) }, 4990),
            (
                "an idle follower keeps no tail",
                PurgeInput { followers: None, idle: true, ..input(5000) },
                5000,
            ),
            ("nothing after the checkpoint is purged", PurgeInput { followers: None, ..input(4000) }, 4000),
            ("a leader keeps a tail if no follower lags", led(5000, &[follower(5000, None)]), 4990),
            (
                "a leader keeps what the slowest follower lacks",
                led(5000, &[follower(4999, None), follower(4950, None)]),
                4950,
            ),
            (
                "up to the limit for lagging followers",
                led(5000, &[follower(4999, None), follower(17, None)]),
                4900,
            ),
            (
                "and up to the limit for their number",
                PurgeInput { first_for_lagging: 4970, ..led(5000, &[follower(4950, None)]) },
                4969,
            ),
            (
                "even if the group is idle",
                PurgeInput { idle: true, ..led(5000, &[follower(4950, None)]) },
                4950,
            ),
            (
                "a leader keeps more for a follower that receives a snapshot",
                led(5000, &[follower(17, Some(4500))]),
                4500,
            ),
            ("up to the limit for snapshots", led(5000, &[follower(17, Some(3000))]), 4000),
            (
                "or more if the disk has room",
                PurgeInput { snapshot_log_bytes: 2500, ..led(5000, &[follower(17, Some(3000))]) },
                3000,
            ),
            (
                "but not more entries than the memory has room for",
                PurgeInput {
                    snapshot_log_bytes: 2500,
                    first_for_lagging: 3500,
                    ..led(5000, &[follower(17, Some(3000))])
                },
                3499,
            ),
        ];
        for (what, input, expected) in cases {
            assert_eq!(purge_to(input), Some(expected), "{what}");
        }
        let new = PurgeInput { idle: true, ..led(5000, &[follower(0, None)]) };
        assert_eq!(RETENTION.purge_to(&new, |_| 0), None, "a new replica needs even the first entry");
    }
}
