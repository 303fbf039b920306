//! Opens the replicas that group 0 assigns to a node. This module corresponds to `node/reconcile/replicas.rs`, and uses
//! the same decision logic.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::node::Process;
use super::sim;
use crate::node::reconcile::plan::{Open, missing_range, replicas_to_open, replicas_to_replace};
use crate::raft::{Group, Role};
use crate::types::{LogKey, NodeId, PartitionId, ReplicaId};
use crate::{kv, meta, runtime};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(process: Process, mut states: watch::Receiver<Arc<meta::State>>) {
    loop {
        let state = states.borrow_and_update().clone();
        if state.has_cluster() {
            process.open_replicas(&state).await;
        }
        let is_incomplete = process.report(&state).await;
        // Continue after a state change or a timeout, whichever comes first.
        drop(timeout(if is_incomplete { RETRY_INTERVAL } else { POLL_INTERVAL }, states.changed()).await);
    }
}

impl Process {
    /// Opens the missing replicas of this node.
    pub(super) async fn open_replicas(&self, state: &meta::State) {
        let _lock = self.reconcile_lock.lock().await;
        self.store.checkpoint().unwrap();
        // Open replicas that group 0 no longer lists but that still exist locally.
        for key in self.store.unopened() {
            let Some(partition) = key.group.0.checked_sub(1).map(PartitionId) else { continue };
            let is_free = sim().data_replicas(self.id).iter().all(|(held, _)| *held != partition);
            if state.has_discarded(partition, key.replica) && is_free {
                self.open_replica(Open { partition, replica: key.replica, initialize: None }).await;
            }
        }
        let present =
            sim().data_replicas(self.id).into_iter().map(|(id, group)| (id, group.key().replica)).collect();
        for open in replicas_to_open(state, self.id, &present, &self.tombstones()) {
            // Only one replica per partition is open at a time. Older ones come first.
            if sim().data_replicas(self.id).iter().all(|(held, _)| *held != open.partition) {
                self.open_replica(open).await;
            }
        }
    }

    async fn open_replica(&self, open: Open) {
        let Open { partition, replica, initialize } = open;
        let key = LogKey { group: partition.group(), replica };
        let machine = kv::Machine::new(self.store.engine().recovers_prefix());
        let totals = machine.totals();
        let group = self.open(key, machine).await;
        runtime::spawn(kv::expire(group.clone(), totals.clone(), self.removal_turns.clone()));
        if let Some(voters) = initialize
            && !group.is_initialized().await.unwrap()
        {
            group.initialize(&voters).await.unwrap();
        }
        group.elect_if_alone().await;
        sim().with_running(self.id, |running| {
            running.groups.insert(key.group, group.clone());
            running.totals.insert(key.group, totals);
        });
    }

    fn tombstones(&self) -> BTreeSet<(PartitionId, ReplicaId)> {
        let keys = self.store.tombstones().unwrap().into_iter();
        keys.filter_map(|key| Some((PartitionId(key.group.0.checked_sub(1)?), key.replica))).collect()
    }

    /// Assigns key ranges to the partitions whose leader is on this node. Returns whether any local replica does not
    /// know its range yet.
    async fn assign_ranges(&self, state: &meta::State) -> bool {
        let mut is_incomplete = false;
        let Ok(routing) = state.routing() else { return false };
        for (id, group) in sim().data_replicas(self.id) {
            let status = group.status();
            let is_voter = status.is_voter(group.key().replica);
            let missing = missing_range(state, &routing, id, assigned(&group), is_voter);
            let Some(range) = missing else { continue };
            is_incomplete = true;
            if status.role == Role::Leader {
                let deadline = Instant::now() + REQUEST_TIMEOUT;
                // If this fails, the next iteration tries again.
                let _ = group.propose(kv::encode_command(&kv::Command::Assign(range)), deadline).await;
            }
        }
        is_incomplete
    }

    /// Reports to group 0 which partitions have been created, and which desired replicas this node has already
    /// destroyed. Returns whether any report is still missing.
    async fn report(&self, state: &meta::State) -> bool {
        let mut is_incomplete = self.assign_ranges(state).await;
        for (id, partition) in &state.partitions {
            let first_replica = partition.initial_replicas.first();
            let held =
                sim().data_replicas(self.id).into_iter().find(|(held, _)| held == id).map(|(_, group)| group);
            let Some(group) = held.filter(|group| first_replica == Some(&group.key().replica)) else {
                continue;
            };
            if partition.creation == meta::CreationState::Created {
                continue;
            }
            let is_assigned = assigned(&group).is_some();
            is_incomplete |= !is_assigned
                || change(self.id, &meta::Command::PartitionCreated(*id), REQUEST_TIMEOUT).await.is_err();
        }
        for (partition, replica) in replicas_to_replace(state, self.id, &self.tombstones()) {
            let command = meta::Command::ReplaceDestroyed { partition, replica };
            is_incomplete |= change(self.id, &command, REQUEST_TIMEOUT).await.is_err();
        }
        is_incomplete
    }
}

fn assigned(group: &Group) -> Option<kv::Assignment> {
    kv::assignment(&group.stale().ok()?).unwrap()
}

/// Proposes a command to group 0 and retries until it succeeds or times out. All commands are idempotent.
pub(super) async fn change(
    from: NodeId,
    command: &meta::Command,
    within: Duration,
) -> Result<meta::Answer, String> {
    let deadline = Instant::now() + within;
    let bytes = meta::encode_command(command);
    let mut leader_hint = None;
    loop {
        let known_leader = sim().meta(from).and_then(|meta| meta.group.status().leader).map(ReplicaId::node);
        let to = leader_hint.take().or(known_leader).unwrap_or(from);
        if let Some(meta) = sim().meta(to).filter(|_| to == from || !sim().network.is_cut(from, to)) {
            sleep(sim().network.delay()).await;
            let bytes = bytes.clone();
            let response = sim().run_on(to, async move { meta.group.propose(bytes, deadline).await });
            match timeout_at(deadline, response).await {
                Ok(Ok(Ok(answer))) => return meta::decode_answer(&answer),
                Ok(Ok(Err(crate::raft::ProposeError::NotLeader { leader }))) => {
                    leader_hint = leader.map(ReplicaId::node).filter(|leader| *leader != to);
                }
                // Retry, because the outcome is unknown or the node has crashed.
                _ => {}
            }
        }
        if Instant::now() >= deadline {
            return Err("no answer before the deadline".into());
        }
        sleep(Duration::from_millis(50)).await;
    }
}
