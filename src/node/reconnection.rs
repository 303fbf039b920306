//! Resumes replication immediately when a node becomes reachable again. Otherwise it could take a while, because
//! leaders wait longer after each failed attempt to reach a node. Until the node has caught up, its replicas can't
//! acknowledge new writes.

use std::sync::Weak;

use super::Node;
use crate::types::NodeId;

pub(super) async fn run(node: Weak<Node>) {
    let Some(mut reached) = node.upgrade().map(|node| node.transport.reached()) else { return };
    let mut known = reached.borrow_and_update().clone();
    while reached.changed().await.is_ok() {
        let now = reached.borrow_and_update().clone();
        let Some(node) = node.upgrade() else { return };
        for (peer, _) in now.iter().filter(|(peer, count)| known.get(peer) != Some(count)) {
            node.reset_backoff(*peer).await;
        }
        known = now;
    }
}

impl Node {
    async fn reset_backoff(&self, peer: NodeId) {
        if let Some(local_member) = self.replicas.local_member() {
            local_member.meta.resume_replication(peer).await;
        }
        for (_, replica) in self.replicas.all() {
            replica.group.resume_replication(peer).await;
        }
    }
}
