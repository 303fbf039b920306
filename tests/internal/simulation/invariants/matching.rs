//! Log matching: if two logs contain an entry with the same index and term, these entries and all preceding ones are
//! identical. The check compares the payload and the ID of the previous entry.

use std::collections::HashMap;

use crate::types::{GroupId, LogId, LogKey, ReplicaId};

#[derive(Debug, Clone, Copy)]
struct Seen {
    payload: u64,
    /// ID of the previous entry. `None` if it is unknown, because the entry has only been seen at the start of a log or
    /// message.
    previous: Option<LogId>,
    by: ReplicaId,
}

/// All entries that occurred in any log or message.
#[derive(Debug, Default)]
pub struct Matching {
    seen: HashMap<(GroupId, LogId), Seen>,
    /// The last entry of each log at the time of its last check.
    checked: HashMap<LogKey, LogId>,
}

impl Matching {
    /// Returns the index from which to check a log whose last entry is `last`. If the log has changed without getting
    /// longer, all of it is checked again.
    pub fn unseen(&mut self, key: LogKey, last: LogId) -> u64 {
        match self.checked.insert(key, last) {
            Some(before) if before == last => last.index + 1,
            Some(before) if before.index < last.index => before.index,
            _ => 0,
        }
    }

    pub fn entry(&mut self, group: GroupId, by: ReplicaId, previous: Option<LogId>, id: LogId, payload: u64) {
        let seen = self.seen.entry((group, id)).or_insert(Seen { payload, previous, by });
        assert!(
            seen.payload == payload,
            "log matching: {group} entry {id} of {by} differs from that of {}",
            seen.by
        );
        match (seen.previous, previous) {
            (Some(one), Some(other)) => assert!(
                one == other,
                "log matching: {group} entry {id} follows {one} in the log of {}, {other} in that of {by}",
                seen.by
            ),
            (None, Some(_)) => seen.previous = previous,
            (_, None) => {}
        }
    }
}
