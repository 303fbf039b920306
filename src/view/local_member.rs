//! This node's own membership: its identity in the cluster, and its replica of group 0.

use std::sync::Arc;

use tokio::sync::watch;

use crate::meta;
use crate::proto::v1::Bootstrap;
use crate::raft::{self, Group};
use crate::types::NodeId;
use crate::view::identity::Identity;

/// This node as a member of its cluster.
#[derive(Debug)]
pub(crate) struct LocalMember {
    pub identity: Identity,
    pub meta: Group,
    pub state: watch::Receiver<Arc<meta::State>>,
    /// The bootstrap that this node takes part in, or `None` once the cluster exists.
    pub bootstrap: Option<Bootstrap>,
}

impl LocalMember {
    pub fn number(&self) -> NodeId {
        self.identity.number
    }

    /// Returns whether a state of group 0 lists this member. After an admission or a recovery, it takes a while until
    /// the node has such a state.
    pub fn is_listed_in(&self, state: &meta::State) -> bool {
        state.cluster_id == self.identity.cluster_id && state.members.contains_key(&self.number())
    }
}

/// Returns whether this node is the leader of group 0.
pub(crate) fn leads(meta: &Group) -> bool {
    meta.status().role == raft::Role::Leader
}
