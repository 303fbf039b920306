//! Explains why the replicas of absent members have not moved.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::meta::{Presence, State};
use crate::problem::{Problem, kinds};
use crate::types::{NodeId, PartitionId};

/// The reasons why replicas can't move, from the last decision. Empty unless this node leads group 0.
#[derive(Debug, Default)]
pub(crate) struct Obstacles {
    members: Mutex<BTreeMap<NodeId, String>>,
    partitions: Mutex<BTreeMap<PartitionId, String>>,
}

impl Obstacles {
    pub fn set(&self, members: BTreeMap<NodeId, String>, partitions: BTreeMap<PartitionId, String>) {
        *self.members.lock() = members;
        *self.partitions.lock() = partitions;
    }

    pub fn clear(&self) {
        self.set(BTreeMap::new(), BTreeMap::new());
    }

    /// Returns the reasons for each member that is away.
    pub fn of_members(&self) -> BTreeMap<NodeId, String> {
        self.members.lock().clone()
    }

    /// Returns the reasons for each partition.
    pub fn of_partitions(&self) -> BTreeMap<PartitionId, String> {
        self.partitions.lock().clone()
    }
}

/// Describes what happens to a member that is not present. Returns `None` for other members.
pub fn describe(state: &State, number: NodeId, obstacle: Option<&String>) -> Option<Problem> {
    let name = &state.members.get(&number)?.name;
    let away = |message| Some(Problem::new(kinds::NODE_AWAY, message));
    match (state.presence(number), obstacle) {
        (Presence::Present, _) => None,
        (Presence::Drained, _) => {
            let message =
                format!("{name} is drained: it leads no partitions, and is not replaced if it fails");
            Some(Problem::new(kinds::NODE_DRAINED, message))
        }
        (Presence::Away | Presence::Lost, Some(obstacle)) => away(format!("{name} is away: {obstacle}")),
        (Presence::Away | Presence::Lost, None) if state.has_replicas(number) => {
            away(format!("{name} is away: its replicas move to other nodes"))
        }
        (Presence::Away | Presence::Lost, None) => {
            away(format!("{name} is away, and its replicas have moved to other nodes"))
        }
    }
}
