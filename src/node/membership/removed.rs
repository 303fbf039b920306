//! Detects that this node was removed from its cluster. A removed node no longer receives the log of group 0, so its
//! own state still lists it as a member. It therefore has to ask the other members.

use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::error::{Error, Reason, Result};
use crate::meta;
use crate::node::Node;
use crate::types::NodeId;

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The other members are asked after this many consecutive checks without a leader of group 0. An election takes less
/// time.
const SILENT_CHECKS: u32 = 2;

pub(in crate::node) async fn run(node: Weak<Node>) {
    let mut silent = 0;
    let mut had_leader = false;
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        let Some(local_member) = node.local_member() else { continue };
        if local_member.meta.status().live_leader().is_some() {
            (silent, had_leader) = (0, true);
            continue;
        }
        silent += 1;
        if silent < SILENT_CHECKS || !node.is_removed_by_others().await {
            continue;
        }
        let why = node.removed_message();
        tracing::error!("{why}");
        if !had_leader {
            // The node had already been removed when it started, so make the start fail.
            node.fail(why);
        }
        node.removed.send_replace(true);
        return;
    }
}

impl Node {
    /// Returns whether any other member reports that this node was removed. One such response is sufficient, because
    /// members apply only committed entries of group 0.
    async fn is_removed_by_others(&self) -> bool {
        let Some(cluster) = self.cluster() else { return false };
        let state = &cluster.state;
        let own = state.number_of_disk(self.data_dir.disk_id());
        let members = self.members(state);
        let others = members.iter().filter(|member| Some(NodeId(member.number)) != own);
        let asked = others.map(|member| async {
            let answer = self.hello_response(&member.address).await.ok()?;
            let is_same_cluster = answer.peer_state?.cluster_id == state.cluster_id;
            Some(is_same_cluster && answer.removed)
        });
        join_all(asked).await.contains(&Some(true))
    }

    /// Returns whether the node with this disk id was removed from this node's cluster.
    pub(in crate::node) fn has_removed(&self, disk_id: &str) -> bool {
        self.cluster().is_some_and(|cluster| has_removed(&cluster.state, disk_id))
    }

    /// Fails if this node was removed. Its state of group 0 is outdated for good, so clients have to ask another node.
    pub(in crate::node) fn require_member(&self) -> Result<()> {
        match *self.removed.borrow() {
            true => Err(Error::new(Reason::Unavailable, self.removed_message())),
            false => Ok(()),
        }
    }

    /// Resolves once this node has learned that it was removed.
    pub async fn removal(&self) {
        // The sender is part of the node, so it outlives this call.
        let _ = self.removed.subscribe().wait_for(|is_removed| *is_removed).await;
    }

    pub(in crate::node) fn removed_message(&self) -> String {
        format!(
            "node \"{}\" was removed from its cluster: stop it, and use another node; to join again, start it with an \
             empty data_dir (it is {} now) and list a member in its peers",
            self.options.name,
            self.data_dir.path().display()
        )
    }
}

/// Returns whether the node with this disk id used to be a member and was removed.
pub(in crate::node) fn has_removed(state: &meta::State, disk_id: &str) -> bool {
    !disk_id.is_empty() && state.removed.values().any(|tombstone| tombstone.disk_id == disk_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    #[test]
    fn only_the_removed_disk_is_removed() {
        let mut state = meta::State::default();
        let tombstone = meta::Tombstone { name: "node3".into(), disk_id: "d3".into() };
        state.removed.insert(NodeId(3), tombstone);
        assert!(has_removed(&state, "d3"));
        assert!(!has_removed(&state, "d4") && !has_removed(&state, ""));
    }
}
