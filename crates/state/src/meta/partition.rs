//! The partitions in the metadata group's state: their ranges, desired replicas and actual replicas.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::types::{NodeId, ReplicaId};

use super::voters::{choose_voters, voter_count};

/// Whether a partition's Raft group has been initialized. Only the initial voters may initialize the group, and only
/// while the state is `Creating`. Otherwise, a replica that has lost its log could create the group a second time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum CreationState {
    Creating,
    Created,
}

/// The replicas that may be in a group: those that its leader last reported, and those that the leader may have added
/// since then.
#[derive(Debug, Clone, PartialEq, Eq, Default, BorshSerialize, BorshDeserialize)]
pub struct Holders {
    /// Voters and learners, sorted.
    pub replicas: Vec<ReplicaId>,
    /// Index of the reported membership in the group's log. Older reports are ignored.
    pub index: u64,
}

impl Holders {
    pub(super) fn add(&mut self, replica: ReplicaId) {
        if let Err(at) = self.replicas.binary_search(&replica) {
            self.replicas.insert(at, replica);
        }
    }

    /// Applies a report unless it is older than the last one. Returns whether the replicas have changed.
    pub(super) fn report(&mut self, mut replicas: Vec<ReplicaId>, index: u64) -> bool {
        if index < self.index {
            return false;
        }
        replicas.sort_unstable();
        replicas.dedup();
        let is_new = self.replicas != replicas;
        *self = Holders { replicas, index };
        is_new
    }

    pub(super) fn contains_node(&self, number: NodeId) -> bool {
        self.replicas.iter().any(|replica| replica.node() == number)
    }
}

/// The desired membership of a group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Desired {
    /// The voters, starting with the preferred leader.
    pub voters: Vec<ReplicaId>,
    pub learners: Vec<ReplicaId>,
    /// `None` if it does not matter which voter is the leader.
    pub preferred_leader: Option<ReplicaId>,
    /// The voters that may lead, starting with the preferred leader. Leaders leave out impaired nodes, too.
    pub leaders: Vec<ReplicaId>,
    /// Whether the metadata group assigns a new replica id to a desired replica that was excluded from its group. This
    /// is false for the metadata group itself, where a node only ever has one replica.
    pub replaces_excluded: bool,
    /// The replicas on members that are [lost](super::Presence::Lost). They may never return. For a partition, this
    /// includes those that are no longer desired, but may still be in the group.
    pub lost: Vec<ReplicaId>,
}

impl Desired {
    /// Returns the desired membership for the replicas of a partition. The voters are spread over the zones. Lost replicas
    /// vote only if there are not enough others.
    pub(super) fn new<Zone: Eq>(
        replicas: &[ReplicaId],
        holders: &Holders,
        is_lost: impl Fn(NodeId) -> bool,
        zone: impl Fn(NodeId) -> Zone,
    ) -> Desired {
        let is_lost = |replica: ReplicaId| is_lost(replica.node());
        let voters =
            choose_voters(replicas, voter_count(replicas.len()), is_lost, |replica| zone(replica.node()));
        let unwanted = holders.replicas.iter().filter(|replica| !replicas.contains(replica));
        Desired {
            learners: replicas.iter().copied().filter(|replica| !voters.contains(replica)).collect(),
            preferred_leader: voters.first().copied(),
            leaders: voters.clone(),
            voters,
            replaces_excluded: true,
            lost: replicas.iter().chain(unwanted).copied().filter(|replica| is_lost(*replica)).collect(),
        }
    }

    /// Keeps lost `current` voters as voters if their votes would only move to other lost replicas, which have probably
    /// been down for longer and are less likely to return.
    pub fn keep_lost_voters(&mut self, current: &[ReplicaId]) {
        let lost = &self.lost;
        let new = self.voters.iter_mut().filter(|it| lost.contains(it) && !current.contains(it));
        let old = self.learners.iter_mut().filter(|it| lost.contains(it) && current.contains(it));
        for (new, old) in new.zip(old) {
            std::mem::swap(new, old);
        }
        self.leaders.retain(|leader| self.voters.contains(leader));
        self.preferred_leader = self.preferred_leader.filter(|leader| self.voters.contains(leader));
    }

    /// Returns whether the replica should be in the group.
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica) || self.learners.contains(&replica)
    }
}

/// A range of the hash space and its replicas.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Partition {
    /// First hash of the range. The range ends where the next serving partition starts.
    pub first: u64,
    /// Generation of the range, which starts at 1 and is incremented with each change. The partition's leader
    /// replicates the range to its group, which then rejects all keys outside it.
    pub generation: u64,
    /// Whether the routing table includes the partition.
    pub is_serving: bool,
    pub creation: CreationState,
    /// The replicas that the partition is created with. One of the [initial voters](Partition::initial_voters),
    /// normally the first one, initializes the group.
    pub initial_replicas: Vec<ReplicaId>,
    /// The desired replicas, starting with the preferred leader.
    pub replicas: Vec<ReplicaId>,
    pub holders: Holders,
    /// The latest incarnation number on each node. It ensures that replica ids are never reused.
    pub(super) incarnations: BTreeMap<NodeId, u32>,
    /// Unix time in seconds when a corrupted replica was last replaced, according to the clock of its node. 0 if this
    /// has never happened.
    pub(super) replaced_at: u64,
}

/// Minimum interval between corrupted-replica replacements in a partition. If the disks are not the cause of the
/// corruption, replacing one replica after another could leave none of them intact.
const REPLACEMENT_INTERVAL_SECONDS: u64 = 3600;

impl Partition {
    /// Returns the desired membership of the partition's group in a cluster without zones.
    #[cfg(any(test, feature = "testing"))]
    pub fn desired(&self) -> Desired {
        self.desired_without(|_| false)
    }

    /// Does the same as [`Partition::desired`] while members are lost.
    #[cfg(any(test, feature = "testing"))]
    pub fn desired_without(&self, is_lost: impl Fn(NodeId) -> bool) -> Desired {
        Desired::new(&self.replicas, &self.holders, is_lost, |_| "")
    }

    /// Returns the voters that the group is initialized with. The other initial replicas are added afterwards. Zones
    /// don't count here: they can change, but all these voters must start with the same members (invariant 8).
    pub fn initial_voters(&self) -> Vec<ReplicaId> {
        self.initial_replicas[..voter_count(self.initial_replicas.len())].to_vec()
    }

    /// Creates a partition with replicas on `nodes`. The first node is the preferred leader.
    pub fn new(first: u64, nodes: &[NodeId]) -> Partition {
        let mut partition = Partition {
            first,
            generation: 1,
            is_serving: true,
            creation: CreationState::Creating,
            initial_replicas: Vec::new(),
            replicas: Vec::new(),
            holders: Holders::default(),
            incarnations: BTreeMap::new(),
            replaced_at: 0,
        };
        partition.place(nodes);
        partition.initial_replicas = partition.replicas.clone();
        for replica in partition.initial_voters() {
            partition.holders.add(replica);
        }
        partition
    }

    /// Sets the nodes that should hold replicas. The first one is the preferred leader.
    ///
    /// If a node's replica may still be in the group, it keeps its id, and any move away from that node is cancelled.
    /// All other nodes get new replicas. Replicas that are no longer desired stay in the list of holders until the
    /// leader reports that they have left the group.
    pub fn place(&mut self, nodes: &[NodeId]) {
        let before = std::mem::take(&mut self.replicas);
        for node in nodes {
            let wanted = before.iter().copied().find(|replica| replica.node() == *node);
            let replica =
                wanted.or_else(|| self.newest_held(*node)).unwrap_or_else(|| self.new_replica(*node));
            self.replicas.push(replica);
        }
        for gone in before {
            if !self.replicas.contains(&gone) {
                self.holders.add(gone);
            }
        }
    }

    /// Returns the newest replica of a node if it may still be in the group.
    pub(super) fn newest_held(&self, node: NodeId) -> Option<ReplicaId> {
        let newest = ReplicaId::new(node, *self.incarnations.get(&node)?);
        self.holders.replicas.binary_search(&newest).is_ok().then_some(newest)
    }

    /// Returns a replica id that has never been used before.
    fn new_replica(&mut self, node: NodeId) -> ReplicaId {
        let incarnation = self.incarnations.entry(node).or_default();
        *incarnation += 1;
        ReplicaId::new(node, *incarnation)
    }

    /// Applies the leader's report of the group's members. Returns whether they have changed.
    ///
    /// A desired replica may have left the group because the leader removed it before learning that it is desired
    /// again. The replica's node may already have destroyed it, so a new replica takes its place.
    pub fn report(&mut self, replicas: Vec<ReplicaId>, index: u64) -> bool {
        let before = self.holders.replicas.clone();
        if !self.holders.report(replicas, index) {
            return false;
        }
        let excluded = before.iter().filter(|replica| !self.holders.replicas.contains(replica));
        for replica in excluded.copied().collect::<Vec<_>>() {
            self.replace(replica);
        }
        true
    }

    /// Replaces a replica that its node has destroyed. Returns false if the replica is not desired.
    pub fn replace_destroyed(&mut self, replica: ReplicaId) -> bool {
        let replaced = self.replace(replica);
        if replaced {
            // The group may still include the destroyed replica.
            self.holders.add(replica);
        }
        replaced
    }

    /// Returns whether a majority of the replicas remains while one of them is being replaced.
    pub fn can_be_rebuilt(&self) -> bool {
        self.replicas.len() >= 3
    }

    /// Replaces a corrupted replica. `now` is the Unix time in seconds, according to the clock of its node. Returns
    /// false if the replica is not desired.
    ///
    /// # Errors
    /// Returns an error if the partition has too few other replicas, or if another one was replaced recently.
    pub(crate) fn replace_corrupted(&mut self, replica: ReplicaId, now: u64) -> Result<bool, String> {
        if !self.replicas.contains(&replica) {
            return Ok(false);
        }
        if !self.can_be_rebuilt() {
            return Err(format!(
                "the partition has {} replicas, so no majority would remain; the replica is kept until an \
                 operator decides which one is right",
                self.replicas.len()
            ));
        }
        // Use `abs_diff`, so that a timestamp from a clock that was far ahead does not block replacements for years.
        if self.replaced_at > 0 && now.abs_diff(self.replaced_at) < REPLACEMENT_INTERVAL_SECONDS {
            return Err(format!(
                "a replica was replaced less than {} minutes ago; this one has to wait",
                REPLACEMENT_INTERVAL_SECONDS / 60
            ));
        }
        self.replaced_at = now.max(1);
        Ok(self.replace_destroyed(replica))
    }

    fn replace(&mut self, replica: ReplicaId) -> bool {
        let Some(at) = self.replicas.iter().position(|wanted| *wanted == replica) else { return false };
        self.replicas[at] = self.new_replica(replica.node());
        true
    }

    /// Returns whether the partition should have a replica on this node.
    pub fn wants(&self, node: NodeId) -> bool {
        self.replicas.iter().any(|replica| replica.node() == node)
    }

    /// Returns whether all desired replicas may be in the group already, so that no data has to be copied.
    pub(super) fn is_held(&self) -> bool {
        self.replicas.iter().all(|replica| self.holders.replicas.binary_search(replica).is_ok())
    }

    /// Returns whether the group has exactly the desired replicas, according to its leader.
    pub fn is_settled(&self) -> bool {
        !self.replicas.is_empty() && self.replicas.len() == self.holders.replicas.len() && self.is_held()
    }

    pub fn refers_to(&self, number: NodeId) -> bool {
        self.holders.contains_node(number) || self.wants(number)
    }
}
