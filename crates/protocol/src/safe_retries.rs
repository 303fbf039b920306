//! Makes writes safe to repeat: nodes recognize a repeated write by its request id, and respond with its first outcome.
//!
//! Each attempt contains a revision that the partition had before the first attempt. The client takes it from the
//! routing table. If it has none, a node rejects its first write, with an error that contains a revision. Such an
//! attempt never takes effect, so it can be repeated even if its response is lost.
//! `docs/decisions/safe-retries.md` explains the protocol.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::error::{Error, LOCKED, Reason, Result, UNREACHED};
use crate::hex;
use crate::proto::v1;
use crate::rpc::{HAS_HINT, Kind, KnownRevision};

/// Number of rejected attempts that are repeated without a pause.
const REFUSALS_MAX: u32 = 3;

/// A refusal can take half of this time to pass the margins of all nodes on its way.
const LOCK_RETRY_TIME_MIN: Duration = Duration::from_millis(500);

/// Creates request ids, which consist of a random number for each client and a counter.
#[derive(Debug)]
pub struct RequestIds {
    client: u64,
    next: AtomicU64,
}

impl RequestIds {
    pub fn new() -> Result<RequestIds> {
        let random = hex::random().map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
        let number = |bytes: &[u8]| bytes.iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte));
        Ok(RequestIds { client: number(&random[..8]), next: AtomicU64::new(number(&random[8..16])) })
    }

    pub fn next(&self) -> [u8; 16] {
        let id = u128::from(self.client) << 64 | u128::from(self.next.fetch_add(1, Ordering::Relaxed));
        id.to_le_bytes()
    }
}

/// The newest known revision of each partition. The keys of the map are the partitions' last hashes.
#[derive(Debug, Default)]
pub struct Revisions(Mutex<BTreeMap<u64, KnownRevision>>);

impl Revisions {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, KnownRevision>> {
        self.0.lock()
    }

    /// Returns the newest known revision of the partition that owns `hash`, or 0 if no revision is known yet.
    pub fn of(&self, hash: u64) -> u64 {
        let partitions = self.lock();
        match partitions.range(hash..).next() {
            Some((_, known)) if known.first_hash <= hash => known.revision,
            // A guess could be accepted by one leader, and be too old for the next.
            _ => 0,
        }
    }

    pub fn all(&self) -> Vec<KnownRevision> {
        self.lock().values().copied().collect()
    }

    pub fn clear(&self) {
        self.lock().clear();
    }

    /// Updates the revision after a successful write to a key with this hash.
    pub fn advance(&self, hash: u64, revision: u64) {
        if let Some((_, known)) = self.lock().range_mut(hash..).next()
            && known.first_hash <= hash
        {
            known.revision = known.revision.max(revision);
        }
    }

    /// Stores a newer revision of a partition, and removes all entries whose hash ranges overlap with it.
    fn learn(&self, new: KnownRevision) {
        let mut partitions = self.lock();
        partitions.retain(|last, old| *last < new.first_hash || old.first_hash > new.last_hash);
        partitions.insert(new.last_hash, new);
    }

    /// Replaces all entries with those for the partitions in a routing table. Keeps revisions that are newer than the
    /// table.
    pub fn learn_all(&self, topology: &v1::Topology) {
        let mut partitions = self.lock();
        let old = std::mem::take(&mut *partitions);
        partitions.extend(topology.partitions.iter().map(|partition| {
            let v1::Partition { first_hash, last_hash, revision, .. } = *partition;
            let known = old.get(&last_hash).filter(|known| known.first_hash == first_hash);
            let revision = known.map_or(revision, |known| known.revision.max(revision));
            (last_hash, KnownRevision { revision, first_hash, last_hash })
        }));
    }
}

impl FromIterator<KnownRevision> for Revisions {
    fn from_iter<I: IntoIterator<Item = KnownRevision>>(all: I) -> Revisions {
        Revisions(Mutex::new(all.into_iter().map(|known| (known.last_hash, known)).collect()))
    }
}

/// Whether to make another attempt at a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Next {
    Immediately,
    AfterPause,
    Never,
}

/// What the client knows about a write after some failed attempts.
#[derive(Debug, Clone)]
pub struct Progress {
    /// A revision from before the first attempt, or 0 if no node has returned one.
    pub known_revision: u64,
    /// The error from the first attempt that may have taken effect.
    unknown: Option<Error>,
    /// Number of attempts without a response.
    unanswered: usize,
    refusals: u32,
    may_repeat: bool,
}

impl Progress {
    pub fn new(known_revision: u64) -> Progress {
        Progress { known_revision, unknown: None, unanswered: 0, refusals: 0, may_repeat: true }
    }

    /// Returns the number of attempts without a response.
    pub fn unanswered(&self) -> usize {
        self.unanswered
    }

    /// Records a failed attempt. Also returns the error to report if the write is not retried.
    pub fn fail(&mut self, error: Error, revisions: &Revisions) -> (Error, Next) {
        let (error, next) = self.judge(error, revisions);
        self.may_repeat = next != Next::Never;
        (error, next)
    }

    /// Returns whether the last failure allows another attempt.
    pub fn may_repeat(&self) -> bool {
        self.may_repeat
    }

    fn judge(&mut self, mut error: Error, revisions: &Revisions) -> (Error, Next) {
        if let Some(newer) = KnownRevision::read(&error) {
            revisions.learn(newer);
            // The node did not carry out this attempt, but it has forgotten earlier ones.
            if let Some(unknown) = &self.unknown {
                return (unknown.clone(), Next::Never);
            }
            self.known_revision = newer.revision;
            self.refusals += 1;
            return (error, if self.refusals <= REFUSALS_MAX { Next::Immediately } else { Next::AfterPause });
        }
        let may_repeat = match error.reason {
            // A failed precondition is the write's final outcome, no matter which attempt produced it.
            Reason::PreconditionFailed => return (error, Next::Never),
            Reason::OutcomeUnknown if self.known_revision == 0 => {
                self.unanswered += 1;
                // A message with a hint names the cause, such as a server that requires TLS.
                if !error.metadata.contains_key(HAS_HINT) {
                    let node = error.metadata.get("endpoint").map_or("the leader", String::as_str);
                    error.message = format!("{node} did not respond; the write had no effect");
                }
                error.reason = Reason::Unavailable;
                true
            }
            Reason::OutcomeUnknown => {
                self.unanswered += 1;
                self.unknown.get_or_insert_with(|| error.clone());
                true
            }
            // The expired deadline may be this attempt's rather than the call's.
            Reason::DeadlineExceeded => true,
            _ => {
                // If an earlier attempt has reached a node, the address is right, and the node may be restarting.
                let has_reached = self.unanswered > 0 || self.refusals > 0;
                may_retry(Kind::Write, &error) && (has_reached || !error.metadata.contains_key(UNREACHED))
            }
        };
        let next = if may_repeat { Next::AfterPause } else { Next::Never };
        (self.unknown.clone().unwrap_or(error), next)
    }
}

/// Returns whether a write that has given up on a lock lacks the time to wait for it again. The next refusal could arrive after
/// the deadline, and the outcome would be unknown, although nothing has failed.
pub fn is_late_for_lock(error: &Error, time_left: Duration) -> bool {
    error.metadata.contains_key(LOCKED) && time_left < LOCK_RETRY_TIME_MIN
}

/// Returns whether a failed call can safely be retried, and may then succeed.
pub fn may_retry(kind: Kind, error: &Error) -> bool {
    match error.reason {
        Reason::Unavailable
        | Reason::WrongCluster
        | Reason::Moved
        | Reason::Overloaded
        | Reason::ShuttingDown => true,
        // The expired deadline may be the attempt's rather than the call's. The caller checks whether there is time for
        // another attempt.
        Reason::DeadlineExceeded => kind == Kind::Read,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(reason: Reason) -> Error {
        Error::new(reason, "")
    }

    fn refusal(revision: u64) -> Error {
        KnownRevision { revision, first_hash: 0, last_hash: 99 }.write(error(Reason::RequestForgotten))
    }

    #[test]
    fn revisions_belong_to_partitions() {
        let revisions = Revisions::default();
        revisions.advance(5, 7);
        assert_eq!(revisions.of(5), 0, "the partition is unknown");
        revisions.learn(KnownRevision { revision: 3, first_hash: 10, last_hash: 19 });
        revisions.learn(KnownRevision { revision: 4, first_hash: 20, last_hash: u64::MAX });
        revisions.advance(19, 8);
        revisions.advance(10, 6);
        assert_eq!([9, 10, 19, 20, u64::MAX].map(|hash| revisions.of(hash)), [0, 8, 8, 4, 4]);
        revisions.learn(KnownRevision { revision: 2, first_hash: 0, last_hash: 20 });
        assert_eq!([0, 15, 20, 21].map(|hash| revisions.of(hash)), [2, 2, 2, 0]);
    }

    #[test]
    fn a_routing_table_contains_a_revision_of_each_partition() {
        let partition = |first_hash, last_hash, revision| v1::Partition {
            first_hash,
            last_hash,
            revision,
            ..v1::Partition::default()
        };
        let partitions = vec![partition(0, 9, 5), partition(10, 19, 6), partition(20, u64::MAX, 0)];
        let topology = v1::Topology { partitions, ..v1::Topology::default() };
        let revisions = Revisions::default();
        revisions.learn(KnownRevision { revision: 7, first_hash: 0, last_hash: 9 });
        revisions.learn_all(&topology);
        assert_eq!([0, 9, 10, 20].map(|hash| revisions.of(hash)), [7, 7, 6, 0]);
    }

    #[test]
    fn writes_are_only_repeated_if_nodes_recognize_them() {
        let revisions = Revisions::default();
        let mut progress = Progress::new(0);
        let (reported, next) = progress.fail(error(Reason::OutcomeUnknown), &revisions);
        assert_eq!(
            (reported.reason, next),
            (Reason::Unavailable, Next::AfterPause),
            "no node accepts revision 0"
        );
        assert_eq!(progress.fail(refusal(7), &revisions).1, Next::Immediately);
        assert_eq!((progress.known_revision, revisions.of(5)), (7, 7));
        assert_eq!(progress.fail(error(Reason::OutcomeUnknown), &revisions).1, Next::AfterPause);

        // From now on, only an outcome can show whether the write took effect.
        let (reported, next) = progress.fail(error(Reason::Unavailable), &revisions);
        assert_eq!((reported.reason, next), (Reason::OutcomeUnknown, Next::AfterPause));
        let (reported, next) = progress.clone().fail(error(Reason::PermissionDenied), &revisions);
        assert_eq!((reported.reason, next), (Reason::OutcomeUnknown, Next::Never));
        let (reported, next) = progress.clone().fail(error(Reason::PreconditionFailed), &revisions);
        assert_eq!((reported.reason, next), (Reason::PreconditionFailed, Next::Never));
        assert_eq!(
            progress.fail(refusal(9), &revisions).1,
            Next::Never,
            "the node has forgotten the first attempt"
        );
    }

    #[test]
    fn a_first_write_to_a_server_that_requires_tls_keeps_its_hint() {
        let failed = Error::new(Reason::OutcomeUnknown, "use TLS").with(HAS_HINT, true);
        let (reported, _) = Progress::new(0).fail(failed, &Revisions::default());
        assert_eq!((reported.reason, reported.message.as_str()), (Reason::Unavailable, "use TLS"));
    }

    #[test]
    fn request_ids_are_unique() {
        let (one, other) = (RequestIds::new().unwrap(), RequestIds::new().unwrap());
        let ids = [one.next(), one.next(), other.next()];
        assert!(ids[0] != ids[1] && ids[0] != ids[2]);
    }

    #[test]
    fn a_write_that_was_sent_waits_for_its_node() {
        let (unreached, revisions) =
            (|| error(Reason::Unavailable).with(UNREACHED, true), Revisions::default());
        let mut progress = Progress::new(7);
        assert_eq!(progress.clone().fail(unreached(), &revisions).1, Next::Never);
        progress.fail(error(Reason::OutcomeUnknown), &revisions);
        assert_eq!(progress.fail(unreached(), &revisions).1, Next::AfterPause);
    }
}
