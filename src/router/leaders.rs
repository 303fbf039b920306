//! Finds the leader of a group, from this node's own replica or from the answers of other nodes, and repeats a call until it
//! has reached that leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rushkv_protocol::safe_retries::is_late_for_lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::metrics::Metrics;
use super::{PAUSE, Target, is_worth_repeating, with_cause};
use crate::budget::Call;
use crate::error::{Error, Reason, Refusal, Result};
use crate::peer::{PeerRequest, Peers};
use crate::placement;
use crate::raft;
use crate::replicas::Replicas;
use crate::request::{Attempt, Deadline, Routed};
use crate::transport::{Kind, Leader};
use crate::types::{GroupId, NodeId, PartitionId};
use crate::view::ClusterView;
use crate::waits::Wait;

/// Maximum number of concurrent calls. Each call holds a permit, so that a shutdown can wait until all calls have
/// finished.
pub(super) const CALLS_MAX: u32 = 1 << 20;

/// Returns the leader known to this node's replica of the group. If no leader is known, the flag says whether the
/// replica is a voter.
fn known_leader(group: &raft::Group, here: NodeId) -> (Option<NodeId>, bool) {
    match group.live_leader() {
        Some(leader) => (Some(leader.node()), true),
        None => (None, group.status().voters.iter().any(|voter| voter.node() == here)),
    }
}

/// Where calls go.
#[derive(Debug)]
pub struct Leaders {
    pub(super) view: Arc<ClusterView>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) peers: Arc<Peers>,
    pub(super) metrics: Arc<Metrics>,
    /// Last known leaders of partitions without a replica on this node.
    pub(super) hints: Mutex<BTreeMap<GroupId, NodeId>>,
    /// Has one permit per concurrent call. Closed during a shutdown.
    pub(super) calls: Arc<Semaphore>,
}

impl Leaders {
    /// Sends a request to the leader of a group. Retries until the request succeeds, an error is not retryable, or the
    /// deadline is near. `last_target` receives the target of the last attempt.
    pub(crate) async fn call_leader<T, F>(
        &self,
        group: GroupId,
        kind: Kind,
        call: &Call,
        attempt: impl Fn(Target) -> F,
        last_target: &mut Option<Target>,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut previous = None;
        loop {
            self.peers.authorize_again(call)?;
            if kind == Kind::Write {
                self.peers.check_not_cut_off(call)?;
            }
            let target = self.leader_target(group);
            *last_target = target.as_ref().ok().copied();
            if let Some(target) = last_target.filter(|_| group != GroupId::META) {
                self.metrics.count_attempt(target);
            }
            let result = match &target {
                Ok(Target::Local) => attempt(Target::Local).await,
                Ok(remote @ Target::Remote(node)) => tokio::select! {
                    biased;
                    result = attempt(*remote) => result,
                    error = self.wait_until_deposed(group, *node, kind) => Err(error),
                },
                Err(error) => Err(error.clone()),
            };
            let error = match result {
                Err(error) if is_worth_repeating(&error) => error,
                done => return done.map_err(|error| with_cause(error, previous)),
            };
            self.update_leader_hint(group, target.ok(), &error);
            let time_left = call.deadline - Instant::now();
            let is_late = time_left <= PAUSE || (kind == Kind::Write && is_late_for_lock(&error, time_left));
            if is_late || self.calls.is_closed() {
                return Err(error);
            }
            previous = Some(error);
            let _waiting = call.waits.begin(Wait::Replication);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Returns whether to route a call again because its key has moved to another partition. If so, first waits
    /// briefly, so that the routing table can change.
    pub(super) async fn wait_to_reroute(&self, error: &Error, deadline: Deadline) -> bool {
        let can_reroute =
            error.reason == Reason::Moved && Instant::now() + PAUSE < deadline && !self.calls.is_closed();
        if can_reroute {
            tokio::time::sleep(PAUSE).await;
        }
        can_reroute
    }

    /// Proposes a command to a group's leader, on this node or another one.
    pub(crate) async fn propose_to(&self, group: GroupId, command: Bytes, call: &Call) -> Result<Bytes> {
        self.propose_routed(group, command, None, call, &mut None).await
    }

    pub(super) async fn propose_routed(
        &self,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
        call: &Call,
        last_target: &mut Option<Target>,
    ) -> Result<Bytes> {
        let send = |target| {
            let command = command.clone();
            async move {
                match target {
                    Target::Local => self.replicas.propose_local(group, command, attempt, call).await,
                    Target::Remote(node) => {
                        self.peers.call(node, &PeerRequest::Propose { group, command, attempt }, call).await
                    }
                }
            }
        };
        self.call_leader(group, Kind::Write, call, send, last_target).await
    }

    pub(super) fn routed<T>(&self, key: &[u8], result: Result<T>, last_target: Option<Target>) -> Routed<T> {
        let leader = self.leader_hint(key, &result, last_target);
        Routed { result, leader }
    }

    /// Returns the leader hint for a key. The node that handled the request must be the leader if the request
    /// succeeded, or if it failed for a reason that only the leader can determine.
    pub(super) fn leader_hint<T>(
        &self,
        key: &[u8],
        result: &Result<T>,
        last_target: Option<Target>,
    ) -> Option<Leader> {
        let done = match result {
            Ok(_) => true,
            Err(error) => matches!(error.reason, Reason::PreconditionFailed | Reason::RequestForgotten),
        };
        let remote = last_target.filter(|target| done && *target != Target::Local);
        remote.and_then(|target| self.leader_at(placement::hash(key), target))
    }

    pub(super) fn leader_at(&self, hash: u64, target: Target) -> Option<Leader> {
        let Target::Remote(node) = target else { return None };
        let cluster = self.view.cluster()?;
        Some(Leader {
            cluster_id: cluster.state.cluster_id.clone(),
            epoch: cluster.state.epoch,
            partition: cluster.routing.partition_of(hash),
            address: self.peers.address(node)?,
        })
    }

    /// Registers a call, so that a shutdown waits for it. Returns an error if the node is already stopping, or
    /// was removed. A removed node must not forward calls, because it no longer learns which tokens are revoked.
    pub(crate) fn enter(&self) -> Result<OwnedSemaphorePermit> {
        self.view.require_member()?;
        self.calls.clone().try_acquire_owned().map_err(|_| {
            Error::new(Reason::ShuttingDown, format!("node \"{}\" is stopping", self.view.name()))
        })
    }

    /// Rejects new calls, and waits for those in flight. Returns false if some are left at the deadline.
    pub(crate) async fn close(&self, deadline: Deadline) -> bool {
        // New calls are rejected because no permit is free, and later because the semaphore is closed.
        let drained = tokio::time::timeout_at(deadline, self.calls.acquire_many(CALLS_MAX)).await;
        self.calls.close();
        drained.is_ok()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.calls.is_closed()
    }

    /// Adds a leader hint to the result of a call for a partition.
    pub(crate) fn with_leader<T>(&self, partition: PartitionId, result: Result<T>) -> Routed<T> {
        let first = self.view.cluster().and_then(|it| Some(it.state.partitions.get(&partition)?.first));
        let target = || self.leader_target(partition.group()).unwrap_or(Target::Local);
        Routed {
            leader: first.filter(|_| result.is_ok()).and_then(|hash| self.leader_at(hash, target())),
            result,
        }
    }

    /// Returns the leader of a group, as far as this node knows.
    pub(super) fn leader_target(&self, group: GroupId) -> Result<Target> {
        let local_member = self.view.local_member().ok_or_else(|| self.view.no_leader(group))?;
        let number = local_member.number();
        let mut is_corrupted = false;
        let (known, votes) = match group {
            GroupId::META => known_leader(&local_member.meta, number),
            GroupId(of) => {
                let replica = self.replicas.replica(PartitionId(of - 1));
                is_corrupted = replica.as_ref().is_some_and(|replica| replica.group.damage().is_some());
                replica
                    .filter(|_| !is_corrupted)
                    .map_or((None, false), |replica| known_leader(&replica.group, number))
            }
        };
        if let Some(leader) = known {
            return Ok(match leader == number {
                true => Target::Local,
                false => Target::Remote(leader),
            });
        }
        if votes {
            return Err(self.view.no_leader(group));
        }
        // This node has no voter in the group, so it does not know the leader. Ask another node.
        let hint = self.hints.lock().get(&group).copied();
        match hint.or_else(|| self.next_replica_node(group, None)) {
            Some(node) => Ok(Target::Remote(node)),
            // No other node has a replica, so use the local one. Its error message says what is wrong with it.
            None if is_corrupted => Ok(Target::Local),
            None => Err(self.view.no_leader(group)),
        }
    }

    /// Updates the leader hint for a group after a node has refused a request.
    pub(super) fn update_leader_hint(&self, group: GroupId, asked: Option<Target>, error: &Error) {
        let Some(Target::Remote(asked)) = asked else { return };
        let hinted = match error.refusal {
            Some(Refusal::NotLeader { leader }) => Some(NodeId(leader)),
            _ => None,
        };
        let next =
            hinted.filter(|node| *node != asked).or_else(|| self.next_replica_node(group, Some(asked)));
        let mut hints = self.hints.lock();
        match next {
            Some(node) => hints.insert(group, node),
            None => hints.remove(&group),
        };
    }

    /// Returns the next node after `node` that holds a replica of the group, wrapping around at the end. Skips this
    /// node.
    fn next_replica_node(&self, group: GroupId, node: Option<NodeId>) -> Option<NodeId> {
        let others = self.other_holders(group)?;
        let after = node.and_then(|node| others.iter().position(|holder| *holder == node));
        let next = after.map_or(0, |at| at + 1);
        others.get(next).or(others.first()).copied()
    }

    /// Returns the other nodes that hold a replica of the group. Returns `None` if the group does not exist.
    pub(super) fn other_holders(&self, group: GroupId) -> Option<Vec<NodeId>> {
        let cluster = self.view.cluster()?;
        let me = self.view.local_member()?.number();
        let holders: Vec<NodeId> = match group {
            GroupId::META => cluster.state.members.keys().copied().collect(),
            GroupId(number) => {
                let partition = cluster.state.partitions.get(&PartitionId(number - 1))?;
                // A replica that is being removed may still be the leader.
                partition
                    .replicas
                    .iter()
                    .chain(&partition.holders.replicas)
                    .map(|replica| replica.node())
                    .collect()
            }
        };
        let mut others: Vec<NodeId> = Vec::with_capacity(holders.len());
        for holder in holders {
            if holder != me && !others.contains(&holder) {
                others.push(holder);
            }
        }
        Some(others)
    }
}
