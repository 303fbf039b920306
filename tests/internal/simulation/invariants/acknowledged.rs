//! Acknowledged writes are committed and are never lost.

use std::collections::BTreeMap;

use super::Safety;
use crate::types::{GroupId, ReplicaId};

/// The log index of the newest acknowledged write in each group.
#[derive(Debug, Default)]
pub struct Acknowledged(BTreeMap<GroupId, u64>);

impl Acknowledged {
    /// Checks a write that was acknowledged to a client. `index` is the log index of the write.
    pub fn write(&mut self, safety: &Safety, group: GroupId, index: u64, command: u64) {
        let found = safety.command_at(group, index);
        assert!(
            found == Some(command),
            "committed never lost: {group} acknowledged entry {index}, but another command was applied there"
        );
        let newest = self.0.entry(group).or_default();
        *newest = index.max(*newest);
    }

    /// Checks at the end of a run that a replica has applied all acknowledged writes.
    pub fn reached(&self, group: GroupId, replica: ReplicaId, applied: u64) {
        let newest = self.0.get(&group).copied().unwrap_or_default();
        assert!(
            applied >= newest,
            "committed never lost: {group} acknowledged entry {newest}, but {replica} has only applied {applied}"
        );
    }
}
