//! The revision of the users, which every frame carries. A node thus learns that its users are outdated from any node
//! that it exchanges heartbeats with, even if the metadata group has no leader.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

/// This node's revision of the users, and the newest one that another node has reported.
#[derive(Debug, Default)]
pub struct UsersRevision {
    own: AtomicU64,
    newest: watch::Sender<u64>,
}

impl UsersRevision {
    /// Returns the revision that this node sends.
    pub fn own(&self) -> u64 {
        self.own.load(Ordering::Acquire)
    }

    pub fn set_own(&self, revision: u64) {
        self.own.store(revision, Ordering::Release);
    }

    /// Records the revision of another node.
    pub fn report(&self, revision: u64) {
        if revision > self.own() {
            self.newest
                .send_if_modified(|newest| std::mem::replace(newest, revision.max(*newest)) < revision);
        }
    }

    /// Returns the newest revision that was reported while this node lacked it, as a value that can be watched.
    pub fn newest(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }
}
