//! Plans and applies changes to the cluster, and reports the progress of moves.
//! `docs/decisions/0036-planned-changes.md` explains the design.

mod change;
mod plan;
mod progress;

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::Node;
use super::cluster_version::APPLY_TIMEOUT;
use super::healing::plan::Report;
use crate::error::{Error, Reason, Result};
use crate::meta::{self, Actor, Command, MoveControl};
use crate::proto::v1;
use crate::raft::Role;
use crate::types::{Epoch, GroupId, NodeId, PartitionId};
use change::Change;
use plan::{Inputs, is_applied, plan};

/// When a node joins as part of a change, this much of the timeout is reserved for the rest of the change.
const AFTER_JOIN: Duration = Duration::from_secs(1);

/// How long to wait for other nodes to describe themselves.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a plan waits for this node to apply the changes that the leader of group 0 has applied.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

impl Node {
    /// Returns the plan for a change, such as `leave node4`, without applying it.
    ///
    /// # Errors
    /// Returns [`Reason::InvalidArgument`] if the change is not valid.
    pub async fn plan_change(&self, change: &str) -> Result<v1::Plan> {
        let change = change.parse::<Change>().map_err(|why| Error::new(Reason::InvalidArgument, why))?;
        self.require_member()?;
        // Without a leader, the plan is still useful: it names the nodes that do not respond.
        let _ = self.catch_up().await;
        self.plan(&change, None).await
    }

    /// Returns the current plan for a change. Fails if `id` refers to an outdated plan that has not been applied.
    async fn plan(&self, change: &Change, id: Option<String>) -> Result<v1::Plan> {
        let state = self.require_cluster()?.state.clone();
        let planner = self.local_member().ok_or_else(|| self.no_leader(GroupId::META))?.number();
        let reports = self.reports(&state).await;
        let (joining, refusal) = match change {
            Change::Join(address) | Change::Replace(_, Some(address)) => {
                match self.joining_node(&state, address).await {
                    Ok(node) => (node.map(joining), None),
                    Err(error) => (None, Some(error.message)),
                }
            }
            _ => (None, None),
        };
        let (change, bytes_per_second) = (change.clone(), self.copy_rate());
        // Computing the placement of thousands of partitions takes a second.
        let planned = tokio::task::spawn_blocking(move || {
            let inputs = Inputs { state: &state, planner, reports: &reports, joining, bytes_per_second };
            let current = plan(&change, &inputs);
            if id.is_some_and(|id| id != current.id) && !is_applied(&change, &inputs) {
                let why = format!(
                    "the plan id is wrong, or the cluster has changed since this plan was made; make a new one with \
                     rushkvctl plan {change}"
                );
                return Err(Error::new(Reason::ClusterRefused, why));
            }
            Ok(current)
        });
        let mut plan = planned.await.map_err(|error| Error::new(Reason::Internal, error.to_string()))??;
        plan.obstacles.extend(refusal);
        Ok(plan)
    }

    /// Applies the plan with this id on behalf of `by`. Repeated calls have no effect.
    ///
    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if the cluster has changed since the plan was made, or if the change is no
    /// longer possible.
    pub async fn apply_plan(&self, id: &str, by: &Actor, deadline: Instant) -> Result<()> {
        let change = Change::of_plan(id).map_err(|why| Error::new(Reason::InvalidArgument, why))?;
        self.require_member()?;
        self.require_cluster()?;
        self.catch_up().await?;
        let plan = self.plan(&change, Some(id.to_string())).await?;
        if !plan.obstacles.is_empty() {
            return Err(Error::new(Reason::ClusterRefused, plan.obstacles.join("; ")));
        }
        match &change {
            Change::Join(address) => self.join(address, None, by, deadline).await.map(drop)?,
            Change::Leave(node) => self.leave(node, by, deadline).await?,
            Change::Replace(node, address) => {
                if let Some(address) = address {
                    let until = deadline.checked_sub(AFTER_JOIN).unwrap_or(deadline);
                    self.join(address, None, by, until).await?;
                }
                self.replace_node(node, by, deadline).await?;
            }
            Change::SetReplicas(replicas) => {
                let (name, value) = (meta::Setting::Replicas.name(), replicas.to_string());
                self.change_setting(name, &value, by, deadline).await?;
            }
            Change::SetWeight(node, weight) => {
                let (number, weight) = (self.member_number(node)?, *weight);
                let old = self.require_cluster()?.state.weight_of(number);
                let action = format!("{change} (was {old})");
                self.change_moves(Command::SetWeight { number, weight }, action, by, deadline).await?;
            }
            Change::Rebalance => {
                let command = Command::ControlMoves(MoveControl::Rebalance);
                self.change_moves(command, change.to_string(), by, deadline).await?;
            }
        }
        // Wait until this node has applied the change, so that it lists the moves. The change is made in any case.
        let _ = timeout(APPLY_TIMEOUT, self.catch_up()).await;
        Ok(())
    }

    /// Waits until this node has applied all changes that the leader of group 0 has applied. Otherwise, a follower
    /// could accept a plan that an acknowledged change has made obsolete.
    ///
    /// # Errors
    /// Fails if no leader responds, or if this node does not catch up within [`CATCH_UP_TIMEOUT`].
    async fn catch_up(&self) -> Result<()> {
        let no_leader = || self.no_leader(GroupId::META);
        let local_member = self.local_member().ok_or_else(no_leader)?;
        let leader = local_member.meta.status().leader.ok_or_else(no_leader)?.node();
        let deadline = Instant::now() + DESCRIBE_TIMEOUT;
        let epoch = if leader == local_member.number() {
            // A new leader may not have applied the entries of its predecessor yet.
            local_member.meta.read(deadline).await.map_err(|_| no_leader())?;
            self.metadata()?.epoch.0
        } else {
            let answer = self.describe_remote(leader, deadline).await.ok();
            let leads =
                |it: &v1::DescribeResponse| it.node.as_ref().is_some_and(|node| node.is_group0_leader);
            answer.filter(leads).ok_or_else(no_leader)?.epoch
        };
        timeout(CATCH_UP_TIMEOUT, self.topology_changed(Epoch(epoch.saturating_sub(1)))).await.map_err(|_| {
            let name = &self.options.name;
            let why =
                format!("node \"{name}\" has not applied the latest changes to the cluster yet; try again");
            Error::new(Reason::Unavailable, why)
        })
    }

    /// Pauses, resumes or cancels moves on behalf of `by`. Repeated calls have no effect.
    ///
    /// # Errors
    /// Returns [`Reason::InvalidArgument`] if a field is missing, and [`Reason::ClusterRefused`] if the change to
    /// cancel is no longer the latest one.
    pub async fn control_moves(
        &self,
        request: &v1::ControlMovesRequest,
        by: &Actor,
        deadline: Instant,
    ) -> Result<()> {
        let missing =
            |field: &str| Err(Error::new(Reason::InvalidArgument, format!("missing field: {field}")));
        let (control, action) = match (request.control(), request.change) {
            (v1::MoveControl::Pause, _) => (MoveControl::Pause, "pause"),
            (v1::MoveControl::Resume, _) => (MoveControl::Resume, "resume"),
            (v1::MoveControl::Cancel, 0) => return missing("change"),
            (v1::MoveControl::Cancel, change) => (MoveControl::Cancel(Epoch(change)), "cancel"),
            (v1::MoveControl::Unspecified, _) => return missing("control"),
        };
        self.change_moves(Command::ControlMoves(control), action.into(), by, deadline).await
    }

    async fn change_moves(
        &self,
        command: Command,
        action: String,
        by: &Actor,
        deadline: Instant,
    ) -> Result<()> {
        let _call = self.enter()?;
        self.cluster_at_version(command.needed_version(), deadline).await?;
        self.change_audited(by, &action, command, deadline).await.map(drop)
    }

    /// Returns all moves, based on what the nodes report within [`DESCRIBE_TIMEOUT`].
    pub async fn moves(&self) -> Result<v1::ListMovesResponse> {
        self.require_member()?;
        let cluster = self.require_cluster()?;
        let state = &cluster.state;
        let own = self.local_member().map(|local_member| local_member.number());
        let deadline = Instant::now() + DESCRIBE_TIMEOUT;
        let others: Vec<NodeId> =
            state.members.keys().copied().filter(|number| Some(*number) != own).collect();
        let answers =
            join_all(others.iter().copied().map(|number| self.describe_remote(number, deadline))).await;
        // A node that has just joined is connected before it can describe itself.
        let running = (others.into_iter().zip(&answers))
            .filter(|(number, answer)| answer.is_ok() || self.transport.is_connected(*number))
            .map(|(number, _)| state.members[&number].name.as_str());
        let running: Vec<&str> = running.chain([self.options.name.as_str()]).collect();
        let (mut moves, mut stuck) = (self.led_moves(), self.stuck_partitions());
        for answer in answers.into_iter().flatten() {
            moves.extend(answer.moves);
            stuck.extend(answer.stuck_partitions);
        }
        let reported: BTreeSet<u32> = moves.iter().map(|it| it.partition).collect();
        let is_unknown = |id: &&PartitionId| !reported.contains(&id.0);
        let unknown = state.partitions.keys().filter(is_unknown);
        moves.extend(unknown.filter_map(|id| {
            progress::describe_without_leader(state, *id).or_else(|| progress::describe_lost(state, *id))
        }));
        let meta = self.local_member().map(|local_member| local_member.meta.status());
        let has_leader = meta.is_some_and(|status| status.live_leader().is_some());
        for it in &mut moves {
            let why = stuck.remove(&it.partition);
            if it.problem.is_empty() {
                it.problem = match it.state() {
                    v1::MoveState::Waiting if !has_leader => {
                        "the metadata group has no leader; start its nodes".into()
                    }
                    _ => why.unwrap_or_default(),
                };
            }
            progress::correct_problem(&mut it.problem, &running);
        }
        moves.sort_by_key(|it| it.partition);
        let change = state.last_change().map_or(0, |epoch| epoch.0);
        Ok(v1::ListMovesResponse { moves, paused: state.is_paused(), change })
    }

    /// Returns the moves of the partitions that this node leads.
    pub fn led_moves(&self) -> Vec<v1::Move> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let replicas = self.replicas();
        let own = self.local_member().map(|local_member| local_member.number());
        let is_connected = |number| Some(number) == own || self.transport.is_connected(number);
        let led = replicas.iter().filter_map(|(id, replica)| {
            let status = replica.group.status();
            let transfer = |to| replica.group.transfer(to);
            let (bytes, is_halted) = (replica.totals.bytes(), replica.totals.is_halted());
            if status.role != Role::Leader {
                return None;
            }
            progress::describe(&cluster.state, *id, &status, bytes, is_halted, transfer, is_connected)
        });
        led.collect()
    }

    /// Returns the partitions whose moves can't start, with the reasons. Only the leader of group 0 knows the reasons.
    pub fn stuck_partitions(&self) -> HashMap<u32, String> {
        self.obstacles.of_partitions().into_iter().map(|(id, why)| (id.0, why)).collect()
    }
}

/// Returns the join request and the report of a node that is not a member yet.
fn joining(node: v1::PeerState) -> (meta::Join, Report) {
    let report = Report {
        disk_free_bytes: node.disk_free_bytes,
        disk_reserve_bytes: node.disk_reserve_bytes,
        ..Report::default()
    };
    let v1::Member { name, address, zone, weight, disk_id, .. } = node.node.unwrap_or_default();
    let version_max = meta::CLUSTER_VERSION;
    (meta::Join { name, address, zone, weight, disk_id, version_max }, report)
}
