//! Adds a node that waits for a cluster, or that still has its own. `rushkvctl cluster join` and the original
//! RushKV's `Join` call use this module. The other node does most of the work (see [`super::standalone`]). This module
//! decides whether the node may join, and waits until it has.

use rushkv_protocol::address::canonical;
use rushkv_protocol::rpc::HAS_HINT;
use tokio::time::{Instant, sleep, timeout_at};

use super::join::HELLO_INTERVAL;
use super::standalone::in_use_message;
use crate::cluster::membership::Membership;
use crate::error::{Error, Reason, Result, excerpt, refused};
use crate::hint::REJOIN;
use crate::meta;
use crate::proto::v1;
use crate::proto::v1::peer_client::PeerClient;
use crate::request::Deadline;
use crate::transport::{self, GatedChannel, Kind, Limit};

/// The node that an operator wants to add.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Invitation<'a> {
    pub address: &'a str,
    /// If set, the node must have this name.
    pub name: Option<&'a str>,
    /// The member that the node replaces. Only such a node may have the name and the address of a member.
    pub replaces: Option<&'a str>,
}

/// The next step in adding the node.
#[derive(Debug, Clone, PartialEq, Eq)]
enum DissolveStep {
    /// The node with this name is already a member.
    Member(String),
    /// The node has no cluster, and is asking this one for admission.
    Joining,
    /// The node with this name has no cluster yet, but is creating one, or has found this one through its `peers`.
    NoCluster(String),
    /// The node has to be asked to join, and to dissolve its cluster if it has one.
    Dissolve,
}

fn refuse<T>(reason: Reason, why: String) -> Result<T> {
    Err(Error::new(reason, why))
}

/// Returns the requested node's name if it is already a member. Used when nothing responds at `address`.
fn offline_member(members: &[v1::Member], address: &str, name: Option<&str>) -> Result<Option<String>> {
    let is_at_address = |member: &v1::Member| canonical(&member.address) == canonical(address);
    let is_asked_for = |member: &&v1::Member| match name {
        Some(name) => member.name == name,
        None => is_at_address(member),
    };
    match members.iter().find(is_asked_for) {
        Some(member) if !is_at_address(member) => refuse(
            Reason::InvalidArgument,
            format!("{} is already a member, at {}", member.name, member.address),
        ),
        found => Ok(found.map(|member| member.name.clone())),
    }
}

/// Decides on the next step, based on the state of this cluster and the state of the node.
fn decide(state: &meta::State, invitation: Invitation<'_>, node: &v1::PeerState) -> Result<DissolveStep> {
    let Invitation { address, name, replaces } = invitation;
    let info = node.node.clone().unwrap_or_default();
    if let Some(name) = name
        && info.name != name
    {
        return refuse(
            Reason::InvalidArgument,
            format!("the node at {address} is named \"{}\", not \"{}\"", info.name, excerpt(name)),
        );
    }
    if state.has_removed(&info.disk_id) {
        let why = format!("\"{}\" was removed from this cluster; {REJOIN}", info.name);
        return refuse(Reason::ClusterRefused, why);
    }
    if node.cluster_id == state.cluster_id || state.members.values().any(|one| one.disk_id == info.disk_id) {
        return Ok(DissolveStep::Member(info.name));
    }
    let refuse = |why: String| refuse(Reason::ClusterRefused, why);
    if state.sealed.is_some() {
        return refuse("this cluster is being dissolved to join another, and admits no nodes".into());
    }
    let takes_place = replaces == Some(&info.name);
    if !takes_place && state.members.values().any(|member| member.name == info.name) {
        return refuse(format!(
            "this cluster already has a member \"{0}\": give the node another node_id or, if the member's disk is \
             lost, use rushkvctl node replace {0} {address}",
            info.name
        ));
    }
    let their_name = node.settings.as_ref().map_or("", |settings| &settings.cluster_name);
    if their_name != state.cluster_name {
        return refuse(format!(
            "\"{}\" belongs to a cluster named \"{their_name}\", and this one is named \"{}\"",
            info.name, state.cluster_name
        ));
    }
    let has_found_us = node.seen.iter().any(|peer| state.number_of_disk(&peer.node).is_some());
    if node.joining_id == state.cluster_id || (takes_place && node.cluster_id.is_empty() && has_found_us) {
        return Ok(DissolveStep::Joining);
    }
    if !node.joining_id.is_empty() {
        return refuse(format!("\"{}\" is joining another cluster, {}", info.name, node.joining_id));
    }
    if node.cluster_id.is_empty() && (has_found_us || node.has_log || !node.prepared_id.is_empty()) {
        return Ok(DissolveStep::NoCluster(info.name));
    }
    if node.members.len() > 1 {
        return refuse(format!(
            "\"{}\" belongs to a cluster of {} nodes: let it leave that cluster first, and start it with a \
             new data_dir",
            info.name,
            node.members.len()
        ));
    }
    // Group 0 would refuse the node, too, but only after the node has dissolved its own cluster.
    let has_address = |member: &&meta::Member| {
        member.name != info.name
            && !member.address.is_empty()
            && canonical(&member.address) == canonical(&info.address)
    };
    if let Some(member) = state.members.values().find(has_address) {
        return refuse(format!(
            "{0} is the address of {1}: give \"{2}\" another address or, if {1} is permanently lost, remove \
             it first (rushkvctl cluster leave {1} --yes) and join \"{2}\" once rushkvctl node list no longer \
             shows {1}",
            info.address, member.name, info.name
        ));
    }
    Ok(DissolveStep::Dissolve)
}

fn no_cluster(node: &str) -> Error {
    let message = format!(
        "\"{node}\" is already creating a cluster, or asking this one for admission: its log says what it waits for"
    );
    Error::new(Reason::ClusterRefused, message)
}

impl Membership {
    /// Returns the state of an invited node, which must be able to join or be a member. Waits until the deadline for a
    /// node that is still starting.
    ///
    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if the node can't be added, and [`Reason::Unavailable`] if it does not
    /// respond, or if this node has no cluster yet.
    pub(crate) async fn joining_node(
        &self,
        invitation: Invitation<'_>,
        deadline: Deadline,
    ) -> Result<v1::PeerState> {
        let Invitation { address, name, .. } = invitation;
        transport::check_address(address)?;
        loop {
            let missing = match (self.view.require_cluster(), self.hello_until(address, deadline).await) {
                (Err(error), _) => error,
                (Ok(cluster), Ok(peer_state)) => match decide(&cluster.state, invitation, &peer_state)? {
                    DissolveStep::NoCluster(node) => no_cluster(&node),
                    DissolveStep::Member(_) => return Ok(peer_state),
                    DissolveStep::Joining => return self.require_newest_secret(peer_state),
                    DissolveStep::Dissolve if peer_state.written => {
                        let name = peer_state.node.unwrap_or_default().name;
                        return refuse(Reason::ClusterRefused, in_use_message(&name));
                    }
                    DissolveStep::Dissolve => {
                        return self.reach(&peer_state.node.unwrap_or_default(), deadline).await;
                    }
                },
                (Ok(cluster), Err(error)) => {
                    let members = self.members(&cluster.state);
                    if let Some(name) = offline_member(&members, address, name)? {
                        let node = members.into_iter().find(|member| member.name == name);
                        return Ok(v1::PeerState { node, ..v1::PeerState::default() });
                    }
                    refused(format!("no node responds at {}: {error}", excerpt(address)))
                }
            };
            if Instant::now() + HELLO_INTERVAL >= deadline {
                return Err(missing);
            }
            sleep(HELLO_INTERVAL).await;
        }
    }

    /// Returns the state of a node, as it responds at the address that it advertises. If it were admitted with a wrong
    /// address, it would receive nothing.
    pub(crate) async fn reach(&self, node: &v1::Member, deadline: Deadline) -> Result<v1::PeerState> {
        let why = match self.hello_until(&node.address, deadline).await {
            Ok(there) if there.node.as_ref().is_some_and(|it| it.disk_id == node.disk_id) => {
                return self.require_newest_secret(there);
            }
            Ok(_) => "another node responds there".to_string(),
            Err(error) => error.message,
        };
        let (name, address) = (excerpt(&node.name), excerpt(&node.address));
        let message = format!(
            "{} can't reach {name} at {address}: {why}; correct advertise_addr (or addr) of {name}, or open this port",
            self.view.name()
        );
        Err(refused(message).with(HAS_HINT, true))
    }

    async fn hello_until(&self, address: &str, deadline: Deadline) -> Result<v1::PeerState> {
        let late = |_| Err(Error::new(Reason::DeadlineExceeded, "no response before the deadline"));
        timeout_at(deadline, self.hello(address)).await.unwrap_or_else(late)
    }

    /// Makes an invited node dissolve its own cluster, if it has one, after the change was approved. `node` comes from
    /// [`Membership::joining_node`]. If the node is to take the place of a member, returns its state after its restart.
    pub(crate) async fn dissolve_invited(
        &self,
        invitation: Invitation<'_>,
        node: &v1::PeerState,
        deadline: Deadline,
    ) -> Result<Option<v1::PeerState>> {
        let state = self.view.require_cluster()?.state.clone();
        if decide(&state, invitation, node)? != DissolveStep::Dissolve {
            return Ok(None);
        }
        self.request_dissolution(&state, invitation.address, deadline).await?;
        let Some(name) =
            invitation.replaces.filter(|name| node.node.as_ref().is_some_and(|it| it.name == *name))
        else {
            return Ok(None);
        };
        while Instant::now() + HELLO_INTERVAL < deadline {
            sleep(HELLO_INTERVAL).await;
            let restarted = self.hello_until(invitation.address, deadline).await.ok();
            // The cluster may even have admitted it, if it replaces empty disks automatically.
            if let Some(node) =
                restarted.filter(|it| [&it.joining_id, &it.cluster_id].contains(&&state.cluster_id))
            {
                return Ok(Some(node));
            }
        }
        let message = format!("{name} is still restarting with an empty data directory; repeat the command");
        Err(refused(message).with(HAS_HINT, true))
    }

    /// Returns once the node with this name is a member, or shortly before the deadline. The node restarts with another
    /// disk id if it had a cluster, so only its name identifies it.
    pub(crate) async fn wait_for_join(&self, name: String, deadline: Deadline) -> v1::JoinResponse {
        loop {
            let is_member = self.view.member_number(&name).is_ok();
            if is_member || Instant::now() + HELLO_INTERVAL >= deadline {
                return v1::JoinResponse { node: name, is_member };
            }
            sleep(HELLO_INTERVAL).await;
        }
    }

    async fn request_dissolution(
        &self,
        state: &meta::State,
        address: &str,
        deadline: Deadline,
    ) -> Result<()> {
        let request = v1::DissolveRequest {
            cluster_id: state.cluster_id.clone(),
            cluster_name: state.cluster_name.clone(),
            addresses: self.members(state).into_iter().map(|member| member.address).collect(),
        };
        // Send the request as a write: without a response, the outcome is unknown, because the node may have started to
        // dissolve its cluster.
        let left = deadline.saturating_duration_since(Instant::now());
        let limit = Limit { grpc_timeout: left, send_timeout: left, deadline };
        let send = |channel, request| async move { PeerClient::new(channel).dissolve(request).await };
        let channel = GatedChannel(self.transport.dial(address)?);
        let asked =
            transport::attempt(Kind::Write, channel, tonic::Request::new(request), limit, &send).await;
        asked.map(drop).map_err(|failed| failed.error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::testing::{member, new_cluster};

    fn invite<'a>(address: &'a str, name: Option<&'a str>) -> Invitation<'a> {
        Invitation { address, name, replaces: None }
    }

    fn cluster() -> meta::State {
        new_cluster(
            4,
            ["a", "b"].map(|name| meta::Member { address: format!("{name}:8080"), ..member(name) }),
        )
    }

    /// Returns the state of a node that has its own single-node cluster.
    fn alone(name: &str) -> v1::PeerState {
        let node = v1::Member { name: name.into(), disk_id: format!("disk-{name}"), ..v1::Member::default() };
        v1::PeerState {
            node: Some(node.clone()),
            settings: Some(v1::ClusterSettings {
                cluster_name: "rushkv".into(),
                replicas: 3,
                partitions: 4,
                awaits_restore: false,
            }),
            cluster_id: "own".into(),
            members: vec![node],
            ..v1::PeerState::default()
        }
    }

    #[test]
    fn a_single_node_cluster_is_dissolved_before_its_node_joins() {
        let state = cluster();
        assert_eq!(decide(&state, invite("x:1", None), &alone("x")), Ok(DissolveStep::Dissolve));
        assert_eq!(decide(&state, invite("x:1", Some("x")), &alone("x")), Ok(DissolveStep::Dissolve));
        let bound = v1::PeerState { joining_id: "c".into(), cluster_id: String::new(), ..alone("x") };
        assert_eq!(decide(&state, invite("x:1", None), &bound), Ok(DissolveStep::Joining));
        let member = v1::PeerState { cluster_id: "c".into(), ..alone("x") };
        assert_eq!(decide(&state, invite("x:1", None), &member), Ok(DissolveStep::Member("x".into())));
        assert_eq!(decide(&state, invite("a:1", None), &alone("a")), Ok(DissolveStep::Member("a".into())));
    }

    #[test]
    fn nodes_that_cannot_join_are_rejected() {
        let state = cluster();
        let why = |state: &meta::State, name: Option<&str>, peer_state: v1::PeerState| {
            decide(state, invite("x:1", name), &peer_state).unwrap_err().message
        };
        assert!(why(&state, Some("y"), alone("x")).contains("is named \"x\""));
        let mut sealed = cluster();
        sealed.sealed = Some(meta::JoinTarget { cluster_id: "t".into(), addresses: Vec::new() });
        assert!(why(&sealed, None, alone("x")).contains("admits no nodes"));
        let elsewhere = v1::PeerState { cluster_id: String::new(), joining_id: "d".into(), ..alone("x") };
        assert!(why(&state, None, elsewhere).contains("joining another cluster, d"));
        let two = v1::PeerState { members: vec![v1::Member::default(); 2], ..alone("x") };
        assert!(why(&state, None, two).contains("cluster of 2 nodes"));
        let mut twin = alone("a");
        twin.node.as_mut().unwrap().disk_id = "another".into();
        assert!(why(&state, None, twin).contains("already has a member \"a\""));
        let mut once = cluster();
        let former = meta::RemovedMember { name: "x".into(), disk_id: "disk-x".into() };
        once.removed.insert(crate::types::NodeId(9), former);
        let gone = v1::PeerState { cluster_id: "c".into(), ..alone("x") };
        assert!(why(&once, None, gone).contains("was removed from this cluster"));
        let mut other = alone("x");
        other.settings.as_mut().unwrap().cluster_name = "other".into();
        assert!(why(&state, None, other).contains("named \"other\""));
    }

    #[test]
    fn a_node_at_a_members_address_is_not_asked_to_dissolve() {
        for address in ["b:8080", "B.:8080"] {
            let mut newcomer = alone("x");
            newcomer.node.as_mut().unwrap().address = address.into();
            let error = decide(&cluster(), invite("x:1", None), &newcomer).unwrap_err();
            assert_eq!(error.reason, Reason::ClusterRefused);
            assert!(error.message.starts_with(&format!("{address} is the address of b:")), "{error}");
        }
    }

    #[test]
    fn a_node_takes_the_place_of_its_namesake_only_if_it_is_invited_to_and_will_ask_for_admission() {
        let mut node = alone("b");
        node.node =
            Some(v1::Member { disk_id: "new".into(), address: "b:8080".into(), ..node.node.unwrap() });
        let replace = Invitation { replaces: Some("b"), ..invite("b:8080", None) };
        assert_eq!(decide(&cluster(), replace, &node), Ok(DissolveStep::Dissolve));
        node.cluster_id.clear();
        assert_eq!(decide(&cluster(), replace, &node), Ok(DissolveStep::Dissolve));
        node.seen = vec![v1::SeenPeer { entry: "a:8080".into(), node: "disk-a".into() }];
        assert_eq!(decide(&cluster(), replace, &node), Ok(DissolveStep::Joining));
        let error = decide(&cluster(), invite("b:8080", None), &node).unwrap_err();
        assert!(error.message.ends_with("rushkvctl node replace b b:8080"), "{error}");
    }

    #[test]
    fn a_node_without_a_cluster_is_invited_unless_it_is_on_its_way_to_one() {
        let waiting = v1::PeerState { cluster_id: String::new(), members: Vec::new(), ..alone("x") };
        assert_eq!(decide(&cluster(), invite("x:1", None), &waiting), Ok(DissolveStep::Dissolve));
        let seen = vec![v1::SeenPeer { entry: "a:8080".into(), node: "disk-a".into() }];
        for busy in [
            v1::PeerState { seen, ..waiting.clone() },
            v1::PeerState { has_log: true, ..waiting.clone() },
            v1::PeerState { prepared_id: "p".into(), ..waiting },
        ] {
            assert_eq!(
                decide(&cluster(), invite("x:1", None), &busy),
                Ok(DissolveStep::NoCluster("x".into()))
            );
        }
    }

    #[test]
    fn an_offline_member_is_recognized_at_its_own_address_only() {
        let members = ["a", "b"].map(|name| v1::Member {
            name: name.into(),
            address: format!("{name}:8080"),
            ..v1::Member::default()
        });
        assert_eq!(offline_member(&members, "a:8080", Some("a")), Ok(Some("a".into())));
        assert_eq!(offline_member(&members, "a:8080", None), Ok(Some("a".into())));
        assert_eq!(offline_member(&members, "A.:8080", Some("a")), Ok(Some("a".into())), "another spelling");
        assert_eq!(offline_member(&members, "x:8080", None), Ok(None));
        assert_eq!(
            offline_member(&members, "x:8080", Some("a")).unwrap_err().reason,
            Reason::InvalidArgument
        );
    }
}
