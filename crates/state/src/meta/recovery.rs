//! Recovery of a cluster that has permanently lost a majority of its replicas. The cluster continues with the surviving
//! members and replicas.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::types::{NodeId, PartitionId, ReplicaId};
use rushkv_protocol::write::effect::revision_after_loss;

use super::group0_replica;
use super::partition::{CreationState, Holders};
use super::state::{MemberState, RemovedMember, State};

/// The surviving members and replicas. All others are lost and cannot return, because the cluster gets a new id.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Recovery {
    pub cluster_id: String,
    pub members: BTreeSet<NodeId>,
    /// The member whose replica of the metadata group is kept.
    pub group0: NodeId,
    /// For each partition, the replica that is kept. A partition without a surviving replica starts empty.
    pub partitions: BTreeMap<PartitionId, ReplicaId>,
    /// The least [`State::revision_base`].
    pub revision_base: u64,
}

impl State {
    pub(super) fn recover(&mut self, recovery: Recovery) -> Result<(), String> {
        let Recovery { cluster_id, members, group0, partitions, revision_base } = recovery;
        if self.cluster_id == cluster_id {
            return Ok(());
        }
        if !members.contains(&group0) || !members.iter().all(|number| self.members.contains_key(number)) {
            return Err("the recovery contains nodes that are not members".into());
        }
        let is_here = |(id, replica): (&PartitionId, &ReplicaId)| {
            self.partitions.contains_key(id) && members.contains(&replica.node())
        };
        if !partitions.iter().all(is_here) {
            return Err("the recovery contains replicas that cannot exist".into());
        }
        self.backups.add_ancestor(std::mem::replace(&mut self.cluster_id, cluster_id));
        self.revision_base = revision_after_loss(revision_base, self.revision_base);
        // The new generations forget how far a restore has come, so it has to discard its records and start again.
        if let Some(restore) = &mut self.backups.restore {
            restore.replaces = Some(restore.id);
        }
        self.sealed = None;
        self.absent.clear();
        self.moves.clear();
        self.waiting.clear();
        self.paused = false;
        self.weights.retain(|number, _| members.contains(number));
        let lost: Vec<NodeId> =
            self.members.keys().copied().filter(|number| !members.contains(number)).collect();
        for number in lost {
            if let Some(member) = self.members.remove(&number) {
                self.removed.insert(number, RemovedMember { name: member.name, disk_id: member.disk_id });
            }
        }
        for member in self.members.values_mut() {
            member.state = MemberState::Active;
        }
        self.group0 = Holders { replicas: vec![group0_replica(group0)], index: 0 };
        for (id, partition) in &mut self.partitions {
            // The partitions may have newer ranges than those in this replica of the metadata group. With a much higher
            // generation, their leaders replace all ranges with the ones recorded here.
            partition.generation += 1 << 32;
            partition.incarnations.retain(|number, _| members.contains(number));
            let replicas: Vec<ReplicaId> = partitions.get(id).copied().into_iter().collect();
            partition.creation =
                if replicas.is_empty() { CreationState::Creating } else { CreationState::Created };
            // Reset the index of the last report, because the surviving log may be shorter.
            partition.holders = Holders { replicas: replicas.clone(), index: 0 };
            partition.replicas = replicas;
        }
        self.recover_splits();
        self.place_partitions();
        for partition in self.partitions.values_mut().filter(|one| one.creation == CreationState::Creating) {
            // No replica has survived, so the partition gets a new group with an empty log.
            partition.initial_replicas = partition.replicas.clone();
            partition.holders = Holders::default();
            for replica in partition.initial_voters() {
                partition.holders.add(replica);
            }
        }
        Ok(())
    }
}
