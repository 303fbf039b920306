//! Handles the calls of a bootstrap, whose senders may not be members yet. This node never forwards them.

use super::Membership;
use crate::error::{Error, Reason, Result, refused};
use crate::proto::v1;
use crate::types::NodeId;
use crate::view::{IN_OTHER_CLUSTER, NO_CLUSTER_YET};

impl Membership {
    pub async fn peer_hello(&self, request: v1::HelloRequest) -> v1::HelloResponse {
        let from = request.from.unwrap_or_default();
        self.learn_addresses(&from);
        self.check_caller(&from).await;
        let replaced = self
            .view
            .local_member()
            .is_some_and(|me| me.identity.former_cluster_ids.contains(&from.cluster_id));
        let caller = from.node.unwrap_or_default();
        let removed = self.view.cluster().is_some_and(|cluster| cluster.state.has_removed(&caller.disk_id));
        let greeting = self.replicas.lineage.greeting(Some(NodeId(caller.number)));
        v1::HelloResponse {
            peer_state: Some(v1::PeerState { greeting, ..self.peer_state() }),
            removed,
            replaced,
        }
    }

    /// Checks that a request from another node is meant for this node. `number` is the member number in the request, if
    /// it contains one.
    ///
    /// # Errors
    /// Returns [`Reason::Unavailable`] if the request is meant for another member that used to have this address.
    pub fn check_recipient(&self, number: Option<&str>) -> Result<()> {
        let own = self.view.own_number().map(|number| number.0.to_string());
        if number.is_none() || number == own.as_deref() {
            return Ok(());
        }
        let why = if self.view.exclusions().removed.is_some() { NO_CLUSTER_YET } else { IN_OTHER_CLUSTER };
        self.view.require_member().map_err(|error| error.with(why, true))?;
        if own.is_none() {
            // The error says why the node waits, which may be for the member that it is mistaken for.
            self.view.require_cluster()?;
        }
        let message = format!("this address now belongs to another node, \"{}\"", self.options.name);
        Err(refused(message))
    }

    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if this node can't take part in the bootstrap.
    pub async fn peer_prepare(
        self: &std::sync::Arc<Membership>,
        bootstrap: v1::Bootstrap,
        replaces: &str,
    ) -> Result<()> {
        // Use a separate task, so that this node finishes persisting the bootstrap even if the caller stops waiting.
        let (node, replaces) = (self.clone(), replaces.to_string());
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.supervisor.spawn(async move {
            // Ignore a failed send: if the caller has stopped waiting, it will retry.
            let _ = sender.send(node.accept_bootstrap(bootstrap, &replaces).await);
        });
        receiver.await.unwrap_or_else(|_| Err(Error::new(Reason::ShuttingDown, "the node is stopping")))
    }
}
