//! Lets a node with a new disk take the place of the member with its name.
//!
//! The node becomes a new member with a new number, so it has none of the old votes: a voter that has forgotten its log
//! could elect a leader that lacks acknowledged writes. The old member is removed in the same step, because names and
//! addresses are unique. Its replicas stay in their groups, as lost ones, until the new ones are complete.

use rushkv_base::types::NodeId;

use super::command::Join;
use super::state::State;

impl State {
    /// Replaces the member `old` with the node that asks to join. Returns the number of the new member.
    pub(super) fn replace_member(&mut self, old: NodeId, join: Join) -> Result<NodeId, String> {
        let Some(member) = self.members.get(&old) else {
            let is_repeated =
                |new: &NodeId| self.removed.contains_key(&old) && self.members.contains_key(new);
            return self
                .number_of_disk(&join.disk_id)
                .filter(is_repeated)
                .ok_or(format!("there is no member {old}"));
        };
        if member.name != join.name {
            return Err(format!(
                "\"{}\" can't take the place of {}: it has another name",
                join.name, member.name
            ));
        }
        if self.members.len() == 1 {
            return Err(format!("{} is the only member, so no other node has its data", member.name));
        }
        let mut after = self.clone();
        after.retire(old);
        if let Some(weight) = self.weights.get(&old) {
            after.weights.insert(after.next_number, *weight);
        }
        let new = after.join(join)?;
        *self = after;
        Ok(new)
    }

    /// Returns the name of a member for people. A replaced member has one while its replicas are still in their groups.
    pub fn name_of(&self, number: NodeId) -> Option<String> {
        let removed = || self.removed.get(&number).map(|was| format!("{} (removed)", was.name));
        self.members.get(&number).map(|member| member.name.clone()).or_else(removed)
    }
}
