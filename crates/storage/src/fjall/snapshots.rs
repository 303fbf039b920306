//! The snapshots that readers use, and the watermark that follows from them.
//!
//! fjall has a watermark of its own, but advances it only when it seals a memtable, or after 10,000 snapshots. Until then,
//! replaced files and flushed memtables would not be freed.

use std::sync::{Arc, Weak};

use fjall::Snapshot;
use parking_lot::RwLock;

use super::internals::sequence_number_of;

pub(super) struct Snapshots(RwLock<Inner>);

struct Inner {
    /// Taken after the last complete batch. All reads use it, because a snapshot of their own could show a part of a
    /// batch: a flush or a merge that ends while one is being committed makes its sequence number visible.
    current: Arc<Snapshot>,
    /// The earlier snapshots that had readers when they were replaced, with their sequence numbers. The oldest is first.
    earlier: Vec<(u64, Weak<Snapshot>)>,
}

impl Snapshots {
    pub fn new(first: Snapshot) -> Snapshots {
        Snapshots(RwLock::new(Inner { current: Arc::new(first), earlier: Vec::new() }))
    }

    pub fn current(&self) -> Arc<Snapshot> {
        self.0.read().current.clone()
    }

    pub fn publish(&self, next: Snapshot) {
        let mut inner = self.0.write();
        let replaced = std::mem::replace(&mut inner.current, Arc::new(next));
        // Without a reader now, it never gets one.
        if Arc::strong_count(&replaced) > 1 {
            inner.earlier.retain(|(_, snapshot)| snapshot.strong_count() > 0);
            inner.earlier.push((sequence_number_of(&replaced), Arc::downgrade(&replaced)));
        }
    }

    /// Returns the sequence numbers of all snapshots that can still be read, in ascending order.
    pub fn open(&self) -> Vec<u64> {
        let inner = self.0.read();
        let earlier = inner.earlier.iter().filter(|(_, snapshot)| snapshot.strong_count() > 0);
        earlier.map(|(number, _)| *number).chain([sequence_number_of(&inner.current)]).collect()
    }

    /// No reader needs what was replaced before this sequence number.
    pub fn watermark(&self) -> u64 {
        self.open()[0].saturating_sub(1)
    }
}
