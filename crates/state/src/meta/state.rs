//! The state of the cluster, and the pure functions that derive placement, memberships and routes from it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::types::{Epoch, GroupId, NodeId, PartitionId, ReplicaId};

use super::audit::AuditEntry;
use super::backups::Backups;
use super::moves::Undo;
use super::partition::{Desired, Holders, Partition};
use super::presence::{Move, Presence};
use super::settings::Settings;
use super::splits::Split;
use super::users::Users;
use super::voters::group0_voters;
use crate::placement::{Candidate, Placement, Route, RoutingTable};

/// Whether a member is active or about to be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum MemberState {
    Active,
    /// The member's replicas are moving to other members. Once it has none left, the member is removed.
    Leaving,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Member {
    pub name: String,
    /// The `host:port` that other nodes connect to. Empty if another member has taken over the address and this member
    /// has not announced a new one yet.
    pub address: String,
    /// Sequence number of the member's latest announcement (address, zone and weight). Older announcements are ignored.
    pub update_number: u64,
    pub zone: String,
    /// Share of the data relative to other members, from 1 to [`WEIGHT_MAX`](rushkv_base::limits::WEIGHT_MAX).
    pub weight: u32,
    /// Id of the data directory, which distinguishes two nodes with the same name.
    pub disk_id: String,
    pub state: MemberState,
}

/// A removed member. Its name and disk id are kept to recognize the node if it returns.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RemovedMember {
    pub name: String,
    pub disk_id: String,
}

/// The cluster that this node joins after its own single-node cluster has been dissolved.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct JoinTarget {
    pub cluster_id: String,
    /// Addresses of the members as `host:port`.
    pub addresses: Vec<String>,
}

/// The current generation of each partition's range: see [`Partition::generation`].
pub type Generations = BTreeMap<PartitionId, u64>;

/// The state of the metadata group.
#[derive(Debug, Clone, PartialEq, Eq, Default, BorshSerialize, BorshDeserialize)]
pub struct State {
    /// Generated when the cluster is created. Empty before that.
    pub cluster_id: String,
    pub cluster_name: String,
    /// The cluster version, which determines the commands and formats that may be used.
    pub version: u32,
    /// Incremented with each change to the members or the placement.
    pub epoch: Epoch,
    /// Number of replicas of each partition.
    pub replicas: u32,
    /// Number for the next member that joins.
    pub(super) next_number: NodeId,
    pub members: BTreeMap<NodeId, Member>,
    /// Former members.
    pub removed: BTreeMap<NodeId, RemovedMember>,
    /// The replicas of the metadata group.
    pub group0: Holders,
    pub partitions: BTreeMap<PartitionId, Partition>,
    /// Id for the next partition. Ids are never reused.
    pub(super) next_partition: PartitionId,
    /// Partitions are split until there are this many. It is a power of two.
    pub partitions_wanted: u32,
    /// The splits in progress, by their parents.
    pub splits: BTreeMap<PartitionId, Split>,
    pub(super) was_split: bool,
    /// Set while this cluster is being dissolved.
    pub sealed: Option<JoinTarget>,
    /// The members that are not [present](Presence::Present).
    pub absent: BTreeMap<NodeId, Presence>,
    /// The moves of single replicas that are in progress. Moves caused by other changes are not listed.
    pub moves: BTreeMap<PartitionId, Move>,
    /// The partitions whose moves have not started yet, with their old replicas. See [`State::current_replicas`].
    pub waiting: BTreeMap<PartitionId, Vec<ReplicaId>>,
    /// See [`State::is_paused`].
    pub(super) paused: bool,
    /// The weights that operators have set. See [`State::weight_of`].
    pub weights: BTreeMap<NodeId, u32>,
    /// `None` if no change can be cancelled.
    pub(super) undo: Option<Undo>,
    /// The values of all settings except for `replicas`. See [`State::setting`].
    pub(super) settings: Settings,
    pub users: Users,
    pub backups: Backups,
    /// All new revisions are above this number. Restores and recoveries raise it.
    pub revision_base: u64,
    /// The latest administrative changes, starting with the oldest. The entries are shared, because the whole state is
    /// cloned after each change.
    pub audit_log: VecDeque<Arc<AuditEntry>>,
}

/// Returns the id of a node's replica of the metadata group. Each member number has only one such replica, because a
/// node with a new disk becomes a new member.
pub fn group0_replica(number: NodeId) -> ReplicaId {
    ReplicaId::new(number, 1)
}

/// Numbers the members of a new cluster from 1, in the order of their names.
pub fn number_members(members: impl IntoIterator<Item = Member>) -> BTreeMap<NodeId, Member> {
    let mut members: Vec<Member> = members.into_iter().collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    (1..).map(NodeId).zip(members).collect()
}

impl State {
    /// Returns the seed of the ETags that this cluster creates. It is as random as the id.
    pub fn etag_seed(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(self.cluster_id.as_bytes())
    }

    pub fn has_cluster(&self) -> bool {
        !self.cluster_id.is_empty()
    }

    /// Returns the number of the current or former member with this disk id.
    pub fn number_of_disk(&self, disk_id: &str) -> Option<NodeId> {
        let members = self.members.iter().map(|(number, member)| (number, &member.disk_id));
        let removed = self.removed.iter().map(|(number, former)| (number, &former.disk_id));
        members.chain(removed).find(|(_, disk)| *disk == disk_id).map(|(number, _)| *number)
    }

    /// Returns whether the node with this disk id used to be a member and was removed.
    pub fn has_removed(&self, disk_id: &str) -> bool {
        !disk_id.is_empty() && self.removed.values().any(|former| former.disk_id == disk_id)
    }

    /// Returns the number of a former member with this name.
    pub fn removed_member(&self, name: &str) -> Option<NodeId> {
        self.removed.iter().find(|(_, former)| former.name == name).map(|(number, _)| *number)
    }

    pub(super) fn active(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        let active = |member: &Member| member.state == MemberState::Active;
        self.members
            .iter()
            .filter(move |(_, member)| active(member))
            .map(|(number, member)| (*number, member))
    }

    /// Returns the members that can receive replicas. All others are away or leaving the cluster.
    pub fn candidates(&self) -> Vec<Candidate> {
        let candidate = |(number, member): (NodeId, &Member)| Candidate {
            number,
            name: member.name.clone(),
            zone: member.zone.clone(),
            weight: self.weight_of(number),
        };
        self.active().filter(|(number, _)| self.is_candidate(*number)).map(candidate).collect()
    }

    /// Returns the nodes that should hold each partition.
    pub fn placement(&self) -> Placement {
        let nodes = |partition: &Partition| partition.replicas.iter().map(|replica| replica.node()).collect();
        self.partitions.iter().map(|(id, partition)| (*id, nodes(partition))).collect()
    }

    /// Returns the desired membership of a group, or `None` if the partition does not exist.
    ///
    /// A leaving member remains a learner of the metadata group until no partition refers to it, because it still has
    /// to receive the changes that affect its replicas.
    pub fn desired(&self, group: GroupId) -> Option<Desired> {
        if group != GroupId::META {
            let id = group.partition().filter(|id| self.partitions.contains_key(id))?;
            let holders = &self.partitions[&id].holders;
            let mut desired = Desired::new(
                self.current_replicas(id),
                holders,
                |node| self.is_gone(node),
                |node| self.zone_of(node),
            );
            // The target of a move may not have any data yet.
            let target = self.moves.get(&id).map(|it| it.to);
            desired.lost.retain(|replica| Some(replica.node()) != target);
            self.remove_drained(&mut desired.leaders);
            desired.preferred_leader = desired.leaders.first().copied();
            return Some(desired);
        }
        let voters = group0_voters(self);
        let stays = |number: NodeId, member: &Member| {
            member.state == MemberState::Active || self.partitions.values().any(|p| p.refers_to(number))
        };
        let learners = (self.members.iter())
            .filter(|(number, member)| !voters.contains(number) && stays(**number, member))
            .map(|(number, _)| group0_replica(*number));
        let learners: Vec<ReplicaId> = learners.collect();
        let voters: Vec<ReplicaId> = voters.iter().copied().map(group0_replica).collect();
        let lost = voters.iter().chain(&learners).copied().filter(|replica| self.is_lost(replica.node()));
        let lost = lost.collect();
        let mut leaders = voters.clone();
        self.remove_drained(&mut leaders);
        // If all voters may lead, there is no preferred leader.
        let preferred_leader = leaders.first().copied().filter(|_| leaders.len() < voters.len());
        Some(Desired { learners, voters, preferred_leader, leaders, replaces_excluded: false, lost })
    }

    /// Removes the replicas on drained members, unless no other member can take over.
    fn remove_drained(&self, replicas: &mut Vec<ReplicaId>) {
        if replicas.iter().any(|replica| self.presence(replica.node()) == Presence::Present) {
            replicas.retain(|replica| self.presence(replica.node()) != Presence::Drained);
        }
    }

    /// Returns whether the replica was desired at some point and no longer is. Returns false for a replica that is
    /// newer than this state.
    pub fn has_discarded(&self, id: PartitionId, replica: ReplicaId) -> bool {
        let Some(partition) = self.partitions.get(&id) else { return false };
        let newest = partition.incarnations.get(&replica.node());
        let issued = newest.is_some_and(|newest| replica.incarnation() <= *newest);
        let is_wanted = partition.replicas.contains(&replica) || self.current_replicas(id).contains(&replica);
        (issued || self.removed.contains_key(&replica.node())) && !is_wanted
    }

    /// Returns the replicas that may currently be in a group, or `None` if the partition does not exist.
    pub fn holders(&self, group: GroupId) -> Option<&Holders> {
        if group == GroupId::META {
            return Some(&self.group0);
        }
        self.partitions.get(&group.partition()?).map(|partition| &partition.holders)
    }

    /// Returns the partition that a group replicates, or `None` for the metadata group.
    pub(super) fn partition_mut(&mut self, group: GroupId) -> Option<&mut Partition> {
        self.partitions.get_mut(&group.partition()?)
    }

    /// Returns the leaving members that no group refers to any more. The leader of the metadata group proposes
    /// [`Command::RemoveMember`](super::Command::RemoveMember) for them.
    pub fn removable(&self) -> Vec<NodeId> {
        let leaving = self.members.iter().filter(|(_, member)| member.state == MemberState::Leaving);
        leaving.map(|(number, _)| *number).filter(|number| self.reference_to(*number).is_none()).collect()
    }

    /// Returns the name of the first group that still refers to this member.
    pub(super) fn reference_to(&self, number: NodeId) -> Option<String> {
        let partition = self.partitions.iter().find(|(_, partition)| partition.refers_to(number));
        if let Some((id, _)) = partition {
            return Some(format!("partition {id}"));
        }
        self.group0.contains_node(number).then(|| "group 0".to_string())
    }

    pub(super) fn serving(&self) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.partitions
            .iter()
            .filter(|(_, partition)| partition.is_serving)
            .map(|(id, partition)| (*id, partition))
    }

    /// Returns the current generation of each serving partition's range. A replica with a different generation may lack
    /// some of the keys.
    pub fn generations(&self) -> Generations {
        self.serving().map(|(id, partition)| (id, partition.generation)).collect()
    }

    /// Returns the routing table of the serving partitions.
    pub fn routing(&self) -> Result<RoutingTable, String> {
        let mut starts: Vec<(u64, PartitionId)> =
            self.serving().map(|(id, partition)| (partition.first, id)).collect();
        starts.sort_unstable();
        let ends = starts.iter().skip(1).map(|(first, _)| first.wrapping_sub(1)).chain([u64::MAX]);
        let routes =
            starts.iter().zip(ends).map(|((first, id), last)| Route { first: *first, last, partition: *id });
        RoutingTable::new(routes.collect())
    }
}
