//! Keeps an outdated copy of a member out of the cluster, and lets an operator accept a loss instead. The decisions are in
//! [`crate::lineage`]. The transport asks it about Raft's connections, and this module about `Hello`.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use rushkv_protocol::address::canonical;
use rushkv_protocol::rpc::HAS_HINT;
use tokio::time::{Instant, timeout};

use crate::cluster::membership::Membership;
use crate::error::{Error, Reason, Result, excerpt};
use crate::proto::v1;
use crate::raft::{Group, Log};
use crate::request::Deadline;
use crate::types::NodeId;
use crate::view::exclusions::Exclusions;

pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for a `Hello`. A command may need three in a row.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

impl Membership {
    /// Stops serving clients and peers while the node is isolated, or its metadata is contradicted.
    pub(crate) fn publish_isolation(&self) {
        let name = self.view.name();
        let dir = self.data_dir.path().display();
        let is_contradicted =
            self.view.local_member().is_some_and(|me| me.meta.condition().log == Log::Contradicted);
        let contradicted = is_contradicted.then(|| {
            format!(
                "node \"{name}\" serves no clients, and keeps all its replicas: the leader of the metadata group contradicts \
                 entries that it has applied, so {dir} may have the only copy of acknowledged writes"
            )
        });
        let outdated = self.replicas.lineage.is_isolated().then(|| {
            format!(
                "node \"{name}\" serves no clients: {dir} is an outdated copy of a member that has another address; to use \
                 it for a separate cluster, see docs/operations/outdated-node.md; if the original is lost, and this copy is to \
                 take its place, run on this node: rushkvctl cluster accept-loss {name} --yes"
            )
        });
        self.publish(|all| &mut all.contradicted, contradicted);
        self.publish(|all| &mut all.outdated, outdated);
    }

    /// Sets one reason, and isolates the node if that reason has just begun.
    fn publish(&self, reason: fn(&mut Exclusions) -> &mut Option<String>, message: Option<String>) {
        let set = |all: &mut Exclusions| std::mem::replace(reason(all), message.clone()) != message;
        if self.view.exclusions.send_if_modified(set)
            && let Some(message) = message
        {
            tracing::error!("{message}");
            self.transport.disconnect("this node no longer serves");
            self.replicas.groups().iter().for_each(Group::stop_if_contradicted);
        }
    }

    /// Returns the member number of a node of this cluster.
    fn number_of(&self, other: &v1::PeerState) -> Option<NodeId> {
        self.view.local_member().filter(|me| me.identity.cluster_id == other.cluster_id)?;
        Some(NodeId(other.node.as_ref()?.number))
    }

    /// Returns whether a node is an outdated copy of a member, whose word does not count (invariant 32).
    pub(in crate::cluster) fn is_copy(&self, other: &v1::PeerState) -> bool {
        self.number_of(other).is_some_and(|number| !self.replicas.lineage.is_current(number, &other.greeting))
    }

    /// Learns from a response to `Hello` whether this node is outdated.
    pub(in crate::cluster) fn learn_lineage(&self, other: &v1::PeerState) {
        if let Some(number) = self.number_of(other) {
            self.replicas.lineage.responded(number, &other.greeting);
        }
    }

    /// Asks the members whether this node is outdated, if the handshakes would come too late: a node with a new address
    /// announces it, and a sole voter serves without any connection.
    pub(in crate::cluster) async fn ask_witnesses(&self) {
        let Some(me) = self.view.local_member() else { return };
        let state = me.state.borrow().clone();
        let Some(recorded) = state.members.get(&me.number()) else { return };
        let has_moved = state.members.len() > 1
            && canonical(&recorded.address) != canonical(&self.options.advertise_addr);
        if has_moved {
            self.replicas.lineage.require_confirmation();
        }
        if has_moved || state.voters().any(|(_, voters)| voters.len() == 1) {
            let addresses = timeout(ASK_TIMEOUT, self.other_addresses()).await.unwrap_or_default();
            self.ask(addresses).await.iter().for_each(|other| self.learn_lineage(other));
        }
    }

    /// Returns the addresses of the other members and of the peers.
    async fn other_addresses(&self) -> BTreeSet<String> {
        let state = self.view.local_member().map(|me| me.state.borrow().clone());
        let members = state.iter().flat_map(|state| self.members(state)).map(|member| member.address);
        let mut all: BTreeSet<String> = members.collect();
        all.extend(self.transport.all_addresses(&self.options.peers).await);
        all.retain(|address| canonical(address) != canonical(&self.options.advertise_addr));
        all
    }

    /// Returns the states of the nodes of this cluster at these addresses, without announcing this node's address.
    async fn ask(&self, addresses: BTreeSet<String>) -> Vec<v1::PeerState> {
        let asked = addresses.iter().map(|address| {
            let from = v1::PeerState { node: Some(self.own_member()), ..v1::PeerState::default() };
            let request = v1::HelloRequest { from: Some(from) };
            self.call_at(address, Instant::now() + ASK_TIMEOUT, async move |mut peer| {
                peer.hello(request).await
            })
        });
        let others = join_all(asked).await.into_iter().filter_map(|response| response.ok()?.peer_state);
        others.filter(|other| self.number_of(other).is_some()).collect()
    }

    /// Runs [`Membership::accept_loss_here`] on this node, and on all others that respond.
    pub async fn accept_loss(&self, lost: &[String], deadline: Deadline) -> Result<v1::AcceptLossResponse> {
        if lost.is_empty() {
            let why = "the request names no lost node; name those that rushkvctl cluster health reports as missing or outdated";
            return Err(Error::new(Reason::InvalidArgument, why).with(HAS_HINT, true));
        }
        let cluster_id = self.view.cluster_id()?;
        let mut accepted = self.accept_loss_here(&cluster_id, lost).await?;
        let addresses = self.other_addresses().await;
        // Leave time for the response, because the missing nodes use up all that they get.
        let now = Instant::now();
        let deadline = now + (deadline.saturating_duration_since(now) * 3 / 4).min(ASK_TIMEOUT * 3);
        let asked = addresses.iter().map(|address| {
            let request =
                v1::AcceptLossHereRequest { cluster_id: cluster_id.clone(), lost_nodes: lost.to_vec() };
            self.call_at(address, deadline, async move |mut peer| peer.accept_loss_here(request).await)
        });
        accepted.nodes.extend(join_all(asked).await.into_iter().flatten().flat_map(|other| other.nodes));
        Ok(accepted)
    }

    /// Lets this node continue as its member if that is among the `lost` nodes, and its replicas without the voters on them.
    ///
    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if this node is a copy whose original is running.
    pub async fn accept_loss_here(
        &self,
        cluster_id: &str,
        lost: &[String],
    ) -> Result<v1::AcceptLossResponse> {
        self.view.check_cluster_id(cluster_id)?;
        let lineage = &self.replicas.lineage;
        let is_lost = |name: &str| lost.iter().any(|named| named == name);
        // The node may not know yet whether it is outdated.
        let mut was_waiting = !lineage.may_forward() && is_lost(self.view.name());
        if was_waiting {
            self.reject_running_original().await?;
            lineage.allow_move();
        }
        for group in self.replicas.groups() {
            was_waiting |=
                lineage.doubts().accept_loss(group.key(), |node| is_lost(&self.view.member_name(node)));
        }
        if !was_waiting {
            return Ok(v1::AcceptLossResponse::default());
        }
        tracing::warn!(lost_nodes = %excerpt(&lost.join(",")).escape_debug(), "an operator has accepted that acknowledged writes may be lost");
        self.publish_isolation();
        Ok(v1::AcceptLossResponse { nodes: vec![self.view.name().to_string()] })
    }

    /// Looks for the original at the addresses that the other members have for it.
    async fn reject_running_original(&self) -> Result<()> {
        let is_same_member = |member: &v1::Member| member.disk_id == self.data_dir.disk_id();
        let members =
            self.ask(self.other_addresses().await).await.into_iter().flat_map(|other| other.members);
        let there = self.ask(members.filter(is_same_member).map(|member| member.address).collect()).await;
        let serving =
            there.into_iter().filter(|other| !other.is_excluded && other.process_id != self.process_id);
        let Some(original) = serving.filter_map(|other| other.node).find(is_same_member) else {
            return Ok(());
        };
        let why = format!(
            "this node is a copy of \"{}\", which is running at {}; stop this copy",
            original.name, original.address
        );
        Err(Error::new(Reason::ClusterRefused, why).with(HAS_HINT, true))
    }
}
