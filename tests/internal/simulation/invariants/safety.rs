//! State machine safety: all replicas apply the same command at each index.

use std::collections::BTreeMap;

use crate::types::{GroupId, LogId, LogKey, ReplicaId};

#[derive(Debug, Clone, Copy)]
struct Applied {
    id: LogId,
    command: u64,
    by: ReplicaId,
    /// The latest term in which the entry could have been committed.
    committed_in: u64,
}

/// The applied entries of each group, by log index.
#[derive(Debug, Default)]
pub struct Safety(BTreeMap<GroupId, BTreeMap<u64, Applied>>);

impl Safety {
    /// Records an applied entry. `newest_term` is the newest term that has had a leader.
    pub fn applied(&mut self, key: LogKey, id: LogId, command: u64, newest_term: u64) {
        let new = Applied { id, command, by: key.replica, committed_in: newest_term.max(id.term) };
        let first = self.0.entry(key.group).or_default().entry(id.index).or_insert(new);
        assert!(
            first.command == command && first.id == id,
            "state machine safety: {key} applied {id}, but {} applied a different command as {}",
            first.by,
            first.id
        );
    }

    /// Returns all entries that any replica of the group has applied, each with the latest term in which it could have
    /// been committed. This can be later than the entry's own term: a leader commits existing entries together with the
    /// first entry of its term.
    pub fn committed(&self, group: GroupId) -> impl Iterator<Item = (LogId, u64)> {
        let applied = self.0.get(&group).into_iter().flat_map(BTreeMap::values);
        applied.map(|applied| (applied.id, applied.committed_in))
    }

    pub fn command_at(&self, group: GroupId, index: u64) -> Option<u64> {
        Some(self.0.get(&group)?.get(&index)?.command)
    }
}
