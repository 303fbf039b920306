//! What the state machine of a partition publishes after each batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::RwLock;
use rushkv_raft::Clock;

use super::txn::Pending;
use super::{Assignment, Assignments, PrefixUsage};

/// What a state machine publishes for other tasks: its statistics, its range, its status and its transactions.
#[derive(Debug, Default)]
pub struct Totals {
    pub(super) keys: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) large: AtomicU64,
    pub(super) written: AtomicBool,
    pub(super) halted: AtomicBool,
    pub(super) consistent: AtomicBool,
    pub(super) assignments: RwLock<Arc<Assignments>>,
    pub(super) moved_bytes: AtomicU64,
    pub(super) expiring: AtomicU64,
    pub(super) expiry_index_corrupted: AtomicBool,
    pub(super) clock: Arc<Clock>,
    /// The transactions across partitions that are in progress.
    pub pending: Arc<Pending>,
    pub usage: PrefixUsage,
}

impl Totals {
    /// Returns the partition's current assignment. Check it after reading records: if the range has changed in the
    /// meantime, the partition may already have deleted some of the records.
    pub fn assignment(&self) -> Option<Assignment> {
        self.assignments.read().newest().copied()
    }

    pub fn assignments(&self) -> Arc<Assignments> {
        self.assignments.read().clone()
    }

    /// Returns the applied partition time.
    pub fn time(&self) -> u64 {
        self.clock.applied()
    }

    /// Returns the size of the records that a split has moved, and that are not removed yet.
    pub fn moved_bytes(&self) -> u64 {
        self.moved_bytes.load(Ordering::Relaxed)
    }

    /// See [`Assignments::index_at`].
    pub fn index_at(&self, revision: u64) -> u64 {
        self.assignments.read().index_at(revision)
    }

    pub fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed)
    }

    /// Returns the number of keys whose value is [large](super::LARGE_VALUE_BYTES).
    pub fn large_values(&self) -> u64 {
        self.large.load(Ordering::Relaxed)
    }

    /// Returns the number of keys with an expiry, including those that have expired but have not been removed yet.
    pub fn expiring_keys(&self) -> u64 {
        self.expiring.load(Ordering::Relaxed)
    }

    /// Returns whether this replica is the leader but can't remove expired records because the expiry index is
    /// corrupted.
    pub fn is_expiry_index_corrupted(&self) -> bool {
        self.expiry_index_corrupted.load(Ordering::Relaxed)
    }

    /// Returns whether any write has ever taken effect, even if its record has been deleted since.
    pub fn is_written(&self) -> bool {
        self.written.load(Ordering::Relaxed)
    }

    /// Returns the total size of all keys and values in bytes, without storage overhead.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns whether the partition is halted. A halted partition rejects linearizable calls, because its replicas
    /// differ and no majority agrees.
    pub fn is_halted(&self) -> bool {
        self.halted.load(Ordering::Acquire)
    }

    /// Returns whether the stored totals match the stored records. They may differ while the log is being replayed.
    pub fn is_consistent(&self) -> bool {
        self.consistent.load(Ordering::Relaxed)
    }
}
