//! Acknowledged writes are committed and are never lost.

use std::collections::{BTreeMap, BTreeSet};

use super::Safety;
use crate::kv;
use crate::raft::Keyspace;
use crate::types::{GroupId, ReplicaId};

#[derive(Debug, Default)]
pub struct Acknowledged {
    /// The log index of the newest acknowledged write in each group.
    newest: BTreeMap<GroupId, u64>,
    /// What each group has ever added to a log index to get its revision.
    bases: BTreeMap<GroupId, BTreeSet<u64>>,
}

impl Acknowledged {
    pub fn published(&mut self, group: GroupId, index: u64, keyspace: &Keyspace) {
        if group != GroupId::META
            && let Ok(view) = keyspace.view()
            && let Ok(Some(state)) = kv::state(&view, 0, index)
        {
            self.bases.entry(group).or_default().insert(state.revision - index);
        }
    }

    /// Checks a write that was acknowledged to a client.
    pub fn write(&mut self, safety: &Safety, group: GroupId, revision: u64, command: u64) {
        let mut indexes = self.bases[&group].iter().rev().filter_map(|base| revision.checked_sub(*base));
        let Some(index) = indexes.find(|index| safety.command_at(group, *index) == Some(command)) else {
            panic!(
                "committed never lost: {group} acknowledged revision {revision}, but another command was applied there"
            );
        };
        let newest = self.newest.entry(group).or_default();
        *newest = index.max(*newest);
    }

    /// Checks at the end of a run that a replica has applied all acknowledged writes.
    pub fn reached(&self, group: GroupId, replica: ReplicaId, applied: u64) {
        let newest = self.newest.get(&group).copied().unwrap_or_default();
        assert!(
            applied >= newest,
            "committed never lost: {group} acknowledged entry {newest}, but {replica} has only applied {applied}"
        );
    }
}
