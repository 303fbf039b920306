//! The [`ControlPlane`] trait: what the ports need from the node apart from its data.
//!
//! The tests of rights, TLS and fair shares set tokens and problems on a fake node, and call the `Cluster` service on
//! it. Don't add a method for any other service: those take the [`Node`] itself, and are tested with real nodes.

use std::future::Future;
use std::sync::Arc;

use tokio::sync::watch;

use super::Backend;
use crate::budget::fair_share::Pools;
use crate::cluster::status::ClusterInfo;
use crate::error::Result;
use crate::meta::{Actor, TokenIndex};
use crate::node::Node;
use crate::problem::Problem;
use crate::proto::v1;
use crate::request::Deadline;
use crate::tls::Tls;
use crate::types::{Epoch, PartitionId};

/// The health of a node, its security, and its view of the cluster.
pub trait ControlPlane: Backend {
    fn name(&self) -> &str;

    /// Returns why another node would serve clients better. The node is ready if there is no such problem.
    fn unready(&self) -> Vec<Problem>;

    /// Returns when the node's event loops have responded.
    fn probe(&self) -> impl Future<Output = Result<()>> + Send;

    /// Adds the problems of the port to the health of the cluster.
    fn report_problems_of_port(&self, problems: Arc<Pools>);

    /// Returns the TLS configurations of the port, or `None` if it only accepts plaintext.
    fn tls(&self) -> Option<Arc<Tls>>;

    /// Returns the tokens of all users. The receiver is notified of each change.
    fn tokens(&self) -> watch::Receiver<Arc<TokenIndex>>;

    /// Returns whether this node knows all tokens. If it doesn't, an unknown token may simply be new.
    fn knows_all_tokens(&self) -> bool;

    /// Returns the IDs of the clusters that this one was restored or recovered from.
    fn ancestors(&self) -> Vec<String>;

    /// Returns the name and the address of each member. The list is empty if the node has no metadata yet.
    fn member_addresses(&self) -> Vec<(String, String)>;

    fn cluster_info(&self) -> impl Future<Output = Result<ClusterInfo>> + Send;

    /// Returns the hash of a key, and its partition.
    fn locate(&self, key: &[u8]) -> Result<(u64, PartitionId)>;

    /// Returns when the epoch is higher than `seen`, or when the node is excluded from the cluster.
    fn topology_changed(&self, seen: Epoch) -> impl Future<Output = ()> + Send;

    fn join(
        &self,
        address: &str,
        name: Option<&str>,
        by: &Actor,
        deadline: Deadline,
    ) -> impl Future<Output = Result<v1::JoinResponse>> + Send;

    fn leave(&self, name: &str, by: &Actor, deadline: Deadline) -> impl Future<Output = Result<()>> + Send;
}

impl ControlPlane for Node {
    fn name(&self) -> &str {
        self.view.name()
    }

    fn unready(&self) -> Vec<Problem> {
        self.status.unready()
    }

    fn probe(&self) -> impl Future<Output = Result<()>> + Send {
        self.replicas.probe()
    }

    fn report_problems_of_port(&self, problems: Arc<Pools>) {
        self.status.report_problems_of_port(problems);
    }

    fn tls(&self) -> Option<Arc<Tls>> {
        self.tls.clone()
    }

    fn tokens(&self) -> watch::Receiver<Arc<TokenIndex>> {
        self.users.tokens()
    }

    fn knows_all_tokens(&self) -> bool {
        self.users.knows_all_tokens()
    }

    fn ancestors(&self) -> Vec<String> {
        self.view.cluster().map(|cluster| cluster.state.backups.ancestors.clone()).unwrap_or_default()
    }

    fn member_addresses(&self) -> Vec<(String, String)> {
        let Ok(state) = self.view.metadata() else { return Vec::new() };
        state.members.values().map(|member| (member.name.clone(), member.address.clone())).collect()
    }

    fn cluster_info(&self) -> impl Future<Output = Result<ClusterInfo>> + Send {
        self.status.cluster_info()
    }

    fn locate(&self, key: &[u8]) -> Result<(u64, PartitionId)> {
        self.view.locate(key)
    }

    async fn topology_changed(&self, seen: Epoch) {
        // The watches of a removed or fenced node have to end, although its epoch does not rise.
        tokio::select! {
            () = self.view.topology_changed(seen) => {}
            () = self.view.excluded() => {}
        }
    }

    fn join(
        &self,
        address: &str,
        name: Option<&str>,
        by: &Actor,
        deadline: Deadline,
    ) -> impl Future<Output = Result<v1::JoinResponse>> + Send {
        self.changes.join(address, name, by, deadline)
    }

    fn leave(&self, name: &str, by: &Actor, deadline: Deadline) -> impl Future<Output = Result<()>> + Send {
        self.changes.leave(name, by, deadline)
    }
}
