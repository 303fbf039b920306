//! Collects the requests for a scrub, from operators and from reads that have failed.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::types::PartitionId;

/// Requests to read replicas before the next regular scrub.
#[derive(Debug, Default)]
pub(crate) struct ScrubRequests {
    pub(crate) notify: Notify,
    pub(crate) pending: Mutex<PendingChecks>,
}

#[derive(Debug, Default)]
pub(crate) struct PendingChecks {
    pub(crate) all: bool,
    /// Partitions in which a record could not be read.
    pub(crate) unreadable: BTreeSet<PartitionId>,
}

impl ScrubRequests {
    pub(crate) fn all(&self) {
        self.pending.lock().all = true;
        self.notify.notify_one();
    }

    /// Requests a check of one partition. Returns false if a request for it is already pending.
    pub(crate) fn check(&self, partition: PartitionId) -> bool {
        let is_new = self.pending.lock().unreadable.insert(partition);
        self.notify.notify_one();
        is_new
    }
}
