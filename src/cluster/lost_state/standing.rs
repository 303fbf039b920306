//! Finds out whether this node may still serve clients. Its own copy of group 0 can't say: a removed node no longer
//! receives the log, and a second cluster has a log of its own. Each member therefore sends `Hello` to the members that it
//! has lost contact with.
//!
//! A node that belongs to a second cluster is *fenced*: it serves no clients, keeps its data, and remembers this in the
//! file `FENCE` until an operator lifts the fence. `docs/decisions/bootstrap.md` explains the two rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rushkv_protocol::address::canonical;

use crate::cluster::membership::Membership;
use crate::cluster::membership::bootstrap::intent::{FENCE, JOINING};
use crate::error::{Result, excerpt, invalid, refused};
use crate::proto::v1;
use crate::raft::Role;
use crate::supervisor::{Ending, Pulse};
use crate::types::NodeId;
use crate::view::local_member::LocalMember;
use crate::{dev_build, meta};

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// All other members are asked after this many consecutive checks without a leader of group 0. An election takes less
/// time.
const SILENT_CHECKS: u32 = 2;

pub(crate) async fn run(membership: Arc<Membership>, pulse: Pulse) -> Ending {
    let (mut silent, mut has_joined) = (0, false);
    loop {
        if let Some(local_member) = membership.view.local_member() {
            let has_leader = local_member.meta.status().live_leader().is_some();
            silent = if has_leader { 0 } else { silent + 1 };
            let state = local_member.state.borrow().clone();
            if !has_joined && local_member.is_listed_in(&state) {
                has_joined = membership.forget_join().await.is_ok();
            }
            membership.ask_members(&local_member, &state, silent >= SILENT_CHECKS).await;
            if membership.view.exclusions().removed.is_some() {
                return pulse.rest().await;
            }
        }
        pulse.pause(dev_build::pause(CHECK_INTERVAL)).await;
    }
}

impl Membership {
    /// Deletes the addresses from the time of the admission, once those in group 0 are durable.
    async fn forget_join(&self) -> Result<()> {
        let dir = self.data_dir.path().to_path_buf();
        // A node that is dissolving its cluster still needs the file.
        if JOINING.read(&dir).map_err(refused)?.is_some_and(|intent| intent.left_disk_id.is_empty()) {
            self.replicas.persist_addresses().await?;
            crate::runtime::try_blocking(move || JOINING.remove(&dir)).await.map_err(refused)?;
        }
        Ok(())
    }

    /// Sends `Hello` to the members that are out of contact, or to all of them. One report that this node was removed is
    /// sufficient, because members apply only committed entries of group 0.
    pub(in crate::cluster) async fn ask_members(&self, me: &LocalMember, state: &meta::State, ask_all: bool) {
        let group0 = me.meta.status();
        // A doubtful member is connected, but refuses the leader until it knows the addresses of the voters.
        let follows = |node| {
            group0.answered.iter().any(|(replica, ago)| replica.node() == node && *ago < CHECK_INTERVAL)
        };
        let is_in_contact =
            |node| self.transport.is_connected(node) && (group0.role != Role::Leader || follows(node));
        let mut members = self.members(state);
        members.retain(|it| it.number != me.number().0 && (ask_all || !is_in_contact(NodeId(it.number))));
        let mut asked: BTreeSet<String> = members.iter().map(|member| member.address.clone()).collect();
        // The members that a long-removed node knows may all have left since.
        if ask_all || (me.bootstrap.is_none() && !me.is_listed_in(state)) {
            let intent = JOINING.read(self.data_dir.path()).ok().flatten().unwrap_or_default();
            let known = [&intent.addresses[..], &self.options.peers[..]].concat();
            asked.extend(self.transport.all_addresses(&known).await);
        }
        let members = &members;
        let answers = asked.iter().map(|address| async move {
            let v1::HelloResponse { peer_state, removed, replaced } =
                self.hello_response(address).await.ok()?;
            let other = peer_state?;
            self.learn_lineage(&other);
            self.learn_addresses(&other);
            if replaced && let Some(name) = member_at(members, address, &other) {
                self.fence(&other.cluster_id, self.replaced_message(name, removed)).await;
            }
            if removed && other.cluster_id == me.identity.cluster_id && !self.is_copy(&other) {
                self.note_removal(&other);
            }
            Some(())
        });
        join_all(answers).await;
    }

    /// Fences this node if it has created its own cluster in the place of a member of the caller's cluster. Without a
    /// cluster and without peers, it turns to the caller's cluster instead, which rules out `cluster init`.
    pub(in crate::cluster) async fn check_caller(&self, caller: &v1::PeerState) {
        let own = self.own_member();
        if self.view.local_member().is_none() && self.options.peers.is_empty() && expects(caller, &own) {
            let addresses = caller.members.iter().map(|member| member.address.clone());
            self.expected_by.get_or_init(|| addresses.collect());
        }
        if is_stand_in(&self.peer_state(), caller) {
            let (name, dir) = (self.view.name(), self.data_dir.path().display());
            let message = format!(
                "node \"{name}\" serves no clients: it has created a cluster of its own, but the cluster of \"{}\" has a \
                 member with its name and address and another data directory; if {dir} is not mounted, stop the node, \
                 mount it and start the node; if the old disk is lost, run on another member: rushkvctl node replace \
                 {name} {}; to serve its own cluster, for example to export its \
                 keys, run on this node: rushkvctl node unfence {name}",
                excerpt(caller.node.as_ref().map_or("", |node| &node.name)),
                self.options.advertise_addr
            );
            self.fence(&caller.cluster_id, message).await;
        }
    }

    fn replaced_message(&self, reporter: &str, is_removed: bool) -> String {
        let name = self.view.name();
        let dir = rushkv_protocol::shell::path(self.data_dir.path());
        let hint = match is_removed {
            true => format!(
                "the recovery has left this node out, and {dir} may hold the only copy of some writes, so keep it; to \
                 join the recovered cluster, start the node with a new data_dir and with the address of \"{reporter}\" in \
                 its peers"
            ),
            false => format!(
                "stop the node, apply the same plan as the owner of {dir} (rushkv recover apply PLAN {dir} --backup DIR \
                 --yes), and start the node"
            ),
        };
        format!(
            "node \"{name}\" serves no clients: \"{reporter}\" reports that a recovery has replaced its cluster; {hint}; to \
             serve the old cluster anyway, run on this node: rushkvctl node unfence {name}"
        )
    }

    /// Stops serving clients because of another cluster, unless an operator has lifted the fence for that cluster.
    async fn fence(&self, other_cluster_id: &str, message: String) {
        let mut fence = self.fence.lock().await;
        let Some(me) = self.view.local_member() else { return };
        let is_known = fence.message == message || fence.lifted.iter().any(|id| id == other_cluster_id);
        if is_known || meta::check_id("the cluster id", other_cluster_id).is_err() {
            return;
        }
        tracing::error!("{message}");
        (fence.cluster_id, fence.other_cluster_id) =
            (me.identity.cluster_id.clone(), other_cluster_id.into());
        fence.message = message;
        self.view.exclusions.send_modify(|all| all.fenced = fence_message(&fence));
        if let Err(error) = self.write_fence(fence.clone()).await {
            tracing::warn!(%error, "failed to persist the fence: after a restart, the node may serve clients again");
        }
    }

    /// Lets this node, whose name must be `name`, serve clients again. Returns whether it was fenced.
    ///
    /// # Errors
    /// Returns `Reason::InvalidArgument` if this is another node.
    pub async fn unfence(&self, name: &str, by: &meta::Actor) -> Result<bool> {
        self.check_own_name(name)?;
        let mut fence = self.fence.lock().await;
        if fence_message(&fence).is_none() {
            return Ok(false);
        }
        let mut lifted =
            v1::Fence { other_cluster_id: String::new(), message: String::new(), ..fence.clone() };
        lifted.lifted.push(fence.other_cluster_id.clone());
        self.write_fence(lifted.clone()).await?;
        // The audit log may not have a leader, and belongs to a cluster that is about to be discarded.
        tracing::warn!(target: "audit", user = by.name, other_cluster_id = fence.other_cluster_id, "fence lifted");
        *fence = lifted;
        self.view.exclusions.send_modify(|all| all.fenced = None);
        Ok(true)
    }

    /// Checks that a command for one node has reached that node.
    pub(in crate::cluster) fn check_own_name(&self, name: &str) -> Result<()> {
        if name == self.view.name() {
            return Ok(());
        }
        let (own, name) = (self.view.name(), excerpt(name));
        let why =
            format!("this is node \"{own}\"; run the command on \"{name}\", or give its address with -s");
        invalid(why)
    }

    async fn write_fence(&self, fence: v1::Fence) -> Result<()> {
        let dir = self.data_dir.path().to_path_buf();
        crate::runtime::try_blocking(move || FENCE.write(&dir, &fence)).await.map_err(refused)
    }
}

/// Returns why a node with this fence serves no clients, or `None` if it is not fenced.
pub(crate) fn fence_message(fence: &v1::Fence) -> Option<String> {
    (!fence.other_cluster_id.is_empty()).then(|| fence.message.clone())
}

/// Returns the name of the responding node if it is the member that is recorded at `address`. A recovered copy of the
/// cluster runs at other addresses, so it can't fence the original.
fn member_at<'a>(members: &'a [v1::Member], address: &str, other: &v1::PeerState) -> Option<&'a str> {
    let disk_id = &other.node.as_ref()?.disk_id;
    members.iter().find(|it| it.address == address && it.disk_id == *disk_id).map(|it| it.name.as_str())
}

/// Returns whether a node is alone in its cluster, while the caller's cluster has a leader and expects a member with the
/// same name and address. If that member has this very disk, one of the two clusters is a recovery of the other.
fn is_stand_in(me: &v1::PeerState, caller: &v1::PeerState) -> bool {
    let [only] = &me.members[..] else { return false };
    caller.cluster_id != me.cluster_id && caller.has_leader && expects(caller, only)
}

/// Returns whether the caller's cluster has a member with the name and the address of `node`, but with another disk.
fn expects(caller: &v1::PeerState, node: &v1::Member) -> bool {
    let is_replaced = |member: &v1::Member| {
        member.name == node.name
            && canonical(&member.address) == canonical(&node.address)
            && member.disk_id != node.disk_id
    };
    !caller.cluster_id.is_empty() && !caller.is_excluded && caller.members.iter().any(is_replaced)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, address: &str, disk_id: &str) -> v1::Member {
        v1::Member {
            name: name.into(),
            address: address.into(),
            disk_id: disk_id.into(),
            ..v1::Member::default()
        }
    }

    #[test]
    fn only_a_single_node_in_the_place_of_a_member_is_a_stand_in() {
        let of = |id: &str, members| v1::PeerState {
            cluster_id: id.into(),
            members,
            has_leader: true,
            ..v1::PeerState::default()
        };
        let (me, other) = (member("a", "a:1", "new"), member("b", "b:1", "b"));
        let listing = |member| of("old", vec![member, other.clone()]);
        let (alone, caller) = (of("own", vec![me.clone()]), listing(member("a", "A.:1", "old")));
        assert!(is_stand_in(&alone, &caller));
        assert!(!is_stand_in(&of("own", vec![me.clone(), other.clone()]), &caller), "it has other members");
        assert!(!is_stand_in(&alone, &v1::PeerState { has_leader: false, ..caller.clone() }));
        assert!(!is_stand_in(&alone, &v1::PeerState { is_excluded: true, ..caller }));
        assert!(!is_stand_in(&alone, &listing(member("x", "a:1", "old"))));
        assert!(!is_stand_in(&alone, &listing(member("a", "a:2", "old"))));
        assert!(!is_stand_in(&alone, &listing(me)), "a recovery has kept the disk");
    }

    #[test]
    fn only_a_member_at_its_recorded_address_can_report_a_recovery() {
        let members = [member("a", "a:1", "disk-a")];
        let at = |address, disk_id| {
            let other =
                v1::PeerState { node: Some(member("a", address, disk_id)), ..v1::PeerState::default() };
            member_at(&members, address, &other)
        };
        assert_eq!(
            [at("a:1", "disk-a"), at("copy:1", "disk-a"), at("a:1", "other")],
            [Some("a"), None, None]
        );
    }
}
