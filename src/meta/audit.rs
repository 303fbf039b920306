//! The audit log: the latest administrative changes to the cluster.

use std::sync::Arc;

use super::state::State;
use crate::limits::AUDIT_ACTION_BYTES_MAX;

/// How many entries to keep. All nodes must keep the same entries, so changing this number requires a new cluster
/// version.
const ENTRIES_MAX: usize = 1000;

/// An administrative change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditEntry {
    /// When the change was requested, in milliseconds since the Unix epoch.
    pub at: u64,
    /// The user who made the change, or the node that joined the cluster. For special names such as `cluster-secret`,
    /// see `proto/rushkv/v1/users.proto`.
    pub user: String,
    /// A description of the change, in the style of a `rushkvctl` command.
    pub action: String,
}

impl AuditEntry {
    /// Creates an entry, and truncates `action` to the maximum length.
    pub fn new(at: u64, user: &str, mut action: String) -> AuditEntry {
        action.truncate(action.floor_char_boundary(AUDIT_ACTION_BYTES_MAX));
        AuditEntry { at, user: user.into(), action }
    }
}

impl State {
    pub(super) fn record(&mut self, entry: AuditEntry) {
        if self.audit_log.len() >= ENTRIES_MAX {
            self.audit_log.pop_front();
        }
        self.audit_log.push_back(Arc::new(entry));
    }
}
