//! Tracks the members' addresses. Each member announces its own address, and this node uses the newest announcement
//! that it knows, whether it comes from group 0 or from another node.
//!
//! If a member's address has changed, the leader of group 0 still contacts the member at the old address, and so can't
//! record the new one. The member therefore announces its new address by sending `Hello` to every address that it
//! knows. With each `Hello`, both nodes exchange all announcements that they know. They continue until all members are
//! connected and group 0 has recorded the new address. Even if all members change their addresses at the same time,
//! they find each other through `peers`.
//!
//! Each member numbers its own announcements ([`meta::Member::update_number`]), and the highest number wins, so a stale
//! address never replaces a newer one. After a restart, a member may have forgotten a number that other members still
//! know. It learns the number from their responses, and uses a higher one for its next announcement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use rushkv_protocol::address::canonical;
use rushkv_protocol::backoff::Backoff;

use super::Membership;
use super::bootstrap::join::{Channels, HELLO_INTERVAL, call_peer};
use crate::limits::MEMBERS_MAX;
use crate::meta;
use crate::proto::v1::{self, Member};
use crate::raft::Log;
use crate::supervisor::{Ending, Pulse};
use crate::types::NodeId;

/// Maximum time between rounds of announcements while any member is disconnected.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Announcements that group 0 may not have recorded yet, by member.
pub(super) type Announcements = Mutex<BTreeMap<NodeId, Member>>;

/// Exchanges addresses with the other members while one of them is not connected, or while group 0 has an outdated
/// record of this node.
pub(crate) async fn run(membership: Arc<Membership>, pulse: Pulse) -> Ending {
    let mut channels = Channels::new();
    let mut backoff = Backoff::new(HELLO_INTERVAL, PAUSE_MAX);
    loop {
        pulse.pause(backoff.delay()).await;
        let Some(state) = membership.cluster_state() else { continue };
        if membership.is_up_to_date(&state) {
            backoff.reset();
            channels.clear();
            continue;
        }
        // Without a leader, the report would wait for seconds, and delay the exchange that makes an election possible.
        if let Some(local_member) = membership.view.local_member()
            && local_member.meta.status().live_leader().is_some()
            && let Err(error) = membership.report_changes(&local_member, &state).await
        {
            tracing::debug!(%error, "failed to update this node's record in group 0");
        }
        backoff.record(membership.exchange_addresses(&state, &mut channels).await);
    }
}

impl Membership {
    fn cluster_state(&self) -> Option<std::sync::Arc<meta::State>> {
        let state = self.view.local_member()?.state.borrow().clone();
        state.has_cluster().then_some(state)
    }

    /// Returns whether every member is connected, and group 0 has this node's current announcement.
    fn is_up_to_date(&self, state: &meta::State) -> bool {
        let Some(me) = self.view.own_number() else {
            return true;
        };
        let own = self.own_announcement(state);
        let is_recorded = state.members.get(&me).is_none_or(|known| known.update_number == own.update_number);
        is_recorded
            && state.members.keys().all(|number| *number == me || self.transport.is_connected(*number))
    }

    /// Sends `Hello` to all known addresses. Returns whether this node learned a new address.
    async fn exchange_addresses(&self, state: &meta::State, channels: &mut Channels) -> bool {
        let members = self.members(state);
        let peers = self.transport.all_addresses(&self.options.peers).await;
        let known = members.iter().map(|member| &member.address).chain(&peers);
        let own = canonical(&self.options.advertise_addr);
        let addresses: BTreeSet<&String> =
            known.filter(|address| !address.is_empty() && canonical(address) != own).collect();
        let peer_state = self.peer_state();
        let asked = addresses.into_iter().map(|address| {
            let channel = self.channel(channels, address);
            let request = v1::HelloRequest { from: Some(peer_state.clone()) };
            async move { call_peer(channel, async move |mut peer| peer.hello(request).await).await }
        });
        let answers = join_all(asked.collect::<Vec<_>>()).await;
        let peer_states = answers.into_iter().filter_map(|answer| answer.ok()?.peer_state);
        // `|` does not short-circuit, so all responses are processed.
        peer_states.fold(false, |learned, peer_state| self.learn_addresses(&peer_state) | learned)
    }

    /// Adopts newer announcements from another member's state: its own, and those of other members that it knows.
    /// Returns whether there were any.
    pub(in crate::cluster) fn learn_addresses(&self, peer_state: &v1::PeerState) -> bool {
        let Some(me) = self.view.local_member().filter(|me| me.identity.cluster_id == peer_state.cluster_id)
        else {
            return false;
        };
        if self.is_copy(peer_state) {
            return false;
        }
        let state = me.state.borrow().clone();
        if !me.is_listed_in(&state) {
            // Only the others know this member's last announcement, which its next one has to exceed.
            let own = peer_state.members.iter().find(|one| one.disk_id == me.identity.disk_id);
            let mut announcements = self.announcements.lock();
            let known = announcements.get(&me.number()).map(|one| one.update_number);
            announcements.extend(
                own.filter(|one| Some(one.update_number) > known).map(|one| (me.number(), one.clone())),
            );
        }
        if !state.has_cluster() {
            return false;
        }
        let mut is_any = false;
        for one in peer_state.members.iter().chain(&peer_state.node) {
            if meta::check_member(&super::bootstrap::join::member(one.clone())).is_err() {
                continue; // group 0 would not record it
            }
            let mut announcements = self.announcements.lock();
            // A doubtful replica accepts no entries until it has asked the voters, even those that only these entries name.
            let is_needed =
                me.meta.condition().log == Log::Doubtful && is_newer_stranger(&state, &announcements, one);
            if is_needed || is_newer(&state, &announcements, one) {
                tracing::info!(
                    node = one.name,
                    address = one.address,
                    "a member has announced a new address"
                );
                announcements.insert(NodeId(one.number), one.clone());
                is_any = true;
            }
        }
        if is_any {
            self.connect_members(&state);
        }
        is_any
    }

    /// Returns the newest known announcement of each member. The address in it may be empty.
    pub(crate) fn members(&self, state: &meta::State) -> Vec<Member> {
        let own = self.own_announcement(state);
        let announcements = self.announcements.lock();
        let newest = |(number, member): (&NodeId, &meta::Member)| {
            if number.0 == own.number {
                return own.clone();
            }
            let recorded = recorded_announcement(*number, member);
            let newer = announcements.get(number).filter(|one| one.update_number > recorded.update_number);
            newer.cloned().unwrap_or(recorded)
        };
        state.members.iter().map(newest).collect()
    }

    /// Connects to the members at their newest addresses, and drops the announcements that group 0 has recorded.
    pub(crate) fn connect_members(&self, state: &meta::State) {
        let is_news = |number: &NodeId, one: &mut Member| match state.members.get(number) {
            Some(known) => known.update_number < one.update_number,
            None => one.disk_id == self.data_dir.disk_id() || !state.removed.contains_key(number),
        };
        self.announcements.lock().retain(is_news);
        let announced: Vec<Member> = self.announcements.lock().values().cloned().collect();
        let members = announced.into_iter().chain(self.members(state)).filter(|one| !one.address.is_empty());
        self.transport.set_peers(members.map(|one| (NodeId(one.number), one.address)).collect());
    }

    /// Returns an announcement with this node's current configuration. It is numbered higher than any known
    /// announcement from this node with a different configuration.
    pub(super) fn own_announcement(&self, state: &meta::State) -> Member {
        let mut own = self.own_member();
        let number = NodeId(own.number);
        let recorded = state.members.get(&number).map(|member| recorded_announcement(number, member));
        let known = self.announcements.lock().get(&number).cloned();
        own.update_number = next_update_number(&own, recorded.iter().chain(&known));
        own
    }
}

/// Returns whether `one` is newer than all known announcements from the same member.
fn is_newer(state: &meta::State, announcements: &BTreeMap<NodeId, Member>, one: &Member) -> bool {
    let number = NodeId(one.number);
    let Some(member) = state.members.get(&number) else { return false };
    let known = announcements.get(&number).map_or(0, |known| known.update_number).max(member.update_number);
    // Compare the disk id, too, because another node could have the same number and name.
    let is_the_member = (&member.name, &member.disk_id) == (&one.name, &one.disk_id);
    is_the_member && !one.address.is_empty() && one.update_number > known
}

/// Like [`is_newer`], for a member that has joined after `state`.
fn is_newer_stranger(state: &meta::State, announcements: &BTreeMap<NodeId, Member>, one: &Member) -> bool {
    let number = NodeId(one.number);
    let is_stranger = !state.members.contains_key(&number) && !state.removed.contains_key(&number);
    is_stranger
        && match announcements.get(&number) {
            Some(known) => one.update_number > known.update_number,
            None => announcements.len() < MEMBERS_MAX,
        }
}

/// Returns the number for this node's announcement. It is higher than the numbers of all known announcements with
/// different contents.
fn next_update_number<'a>(own: &Member, known: impl Iterator<Item = &'a Member>) -> u64 {
    let place = |one: &Member| (one.address.clone(), one.zone.clone(), one.weight);
    let least = known.map(|known| match place(known) == place(own) {
        true => known.update_number,
        false => known.update_number + 1,
    });
    least.max().unwrap_or(0)
}

fn recorded_announcement(number: NodeId, member: &meta::Member) -> Member {
    Member {
        number: number.0,
        name: member.name.clone(),
        address: member.address.clone(),
        update_number: member.update_number,
        zone: member.zone.clone(),
        weight: member.weight,
        disk_id: member.disk_id.clone(),
        cluster_version_max: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announcement(address: &str, update_number: u64) -> Member {
        Member {
            number: 1,
            name: "a".into(),
            address: address.into(),
            update_number,
            weight: 1,
            disk_id: "disk-a".into(),
            ..Member::default()
        }
    }

    fn state(address: &str, update_number: u64) -> meta::State {
        let member =
            crate::cluster::membership::bootstrap::join::member(announcement(address, update_number));
        let mut state = meta::State::default();
        state.members.insert(NodeId(1), member);
        state
    }

    #[test]
    fn a_member_numbers_its_announcement_above_all_different_ones() {
        let next =
            |address: &str, known: &[Member]| next_update_number(&announcement(address, 0), known.iter());
        assert_eq!(next("a:1", &[]), 0);
        assert_eq!(next("a:1", &[announcement("a:1", 4)]), 4, "nothing has changed");
        assert_eq!(next("a:2", &[announcement("a:1", 4)]), 5);
        assert_eq!(next("a:2", &[announcement("a:1", 4), announcement("a:2", 5)]), 5, "announced already");
        assert_eq!(
            next("a:3", &[announcement("a:1", 4), announcement("a:2", 5)]),
            6,
            "number 5 belongs to a:2"
        );
        assert_eq!(next("a:1", &[announcement("a:1", 4), announcement("a:2", 5)]), 6, "it has moved back");
    }

    #[test]
    fn a_stale_address_never_replaces_a_newer_one() {
        let mut announcements = BTreeMap::new();
        let state = state("a:1", 4);
        assert!(!is_newer(&state, &announcements, &announcement("a:0", 3)));
        assert!(!is_newer(&state, &announcements, &announcement("a:0", 4)));
        assert!(is_newer(&state, &announcements, &announcement("a:2", 5)));
        announcements.insert(NodeId(1), announcement("a:3", 6));
        assert!(!is_newer(&state, &announcements, &announcement("a:2", 5)));
        assert!(is_newer(&state, &announcements, &announcement("a:4", 7)));
    }

    #[test]
    fn only_the_member_with_this_name_and_disk_changes_its_address() {
        let state = state("a:1", 4);
        let newer = |change: fn(&mut Member)| {
            let mut one = announcement("a:2", 9);
            change(&mut one);
            is_newer(&state, &BTreeMap::new(), &one)
        };
        assert!(newer(|_| {}));
        assert!(!newer(|one| one.name = "b".into()));
        assert!(!newer(|one| one.disk_id = "another".into()));
        assert!(!newer(|one| one.number = 2));
        assert!(!newer(|one| one.address.clear()));
    }
}
