//! Lists the moves of all partitions, and lets an operator pause, resume or cancel them.

use std::collections::{BTreeSet, HashMap};

use tokio::time::Instant;

use super::{Changes, DESCRIBE_TIMEOUT, progress};
use crate::error::{Result, invalid};
use crate::meta::{Actor, Command, MoveControl};
use crate::peer;
use crate::proto::v1;
use crate::raft::Role;
use crate::types::{Epoch, PartitionId};

impl Changes {
    /// Pauses, resumes or cancels moves, or finishes a split, on behalf of `by`. Repeated calls have no effect.
    ///
    /// # Errors
    /// Returns `Reason::InvalidArgument` if a field is missing, and `Reason::ClusterRefused` if the change to
    /// cancel is no longer the latest one, or if the split has not stopped.
    pub async fn control_moves(
        &self,
        request: &v1::ControlMovesRequest,
        by: &Actor,
        deadline: Instant,
    ) -> Result<()> {
        let missing = |field: &str| invalid(format!("missing field: {field}"));
        let (control, action) = match (request.control(), request.change) {
            (v1::MoveControl::Pause, _) => (MoveControl::Pause, "pause".into()),
            (v1::MoveControl::Resume, _) => (MoveControl::Resume, "resume".into()),
            (v1::MoveControl::Cancel, 0) => return missing("change"),
            (v1::MoveControl::Cancel, change) => (MoveControl::Cancel(Epoch(change)), "cancel".into()),
            (v1::MoveControl::FinishSplit, _) => {
                let Some(child) = request.partition.map(PartitionId) else { return missing("partition") };
                (MoveControl::FinishSplit(child), format!("finish-split {child}"))
            }
            (v1::MoveControl::Unspecified, _) => return missing("control"),
        };
        let (_call, command) = (self.router.leaders.enter()?, Command::ControlMoves(control));
        self.router.metadata.change_audited(by, &format!("moves {action}"), command, deadline).await.map(drop)
    }

    /// Returns all moves, based on what the nodes report within [`DESCRIBE_TIMEOUT`].
    pub async fn moves(&self) -> Result<v1::ListMovesResponse> {
        self.view.require_member()?;
        let cluster = self.view.require_cluster()?;
        let state = &cluster.state;
        let answers =
            self.router.peers.ask_others(state, peer::Describe {}, Instant::now() + DESCRIBE_TIMEOUT).await;
        // A node that has just joined is connected before it can describe itself.
        let running = (answers.iter())
            .filter(|(number, answer)| answer.is_ok() || self.router.peers.is_connected(*number))
            .map(|(number, _)| state.members[number].name.as_str());
        let running: Vec<&str> = running.chain([self.view.name()]).collect();
        let (mut moves, mut stuck) = (self.led_moves(), self.stuck_partitions());
        for answer in answers.into_iter().flat_map(|(_, answer)| answer) {
            moves.extend(answer.moves);
            stuck.extend(answer.stuck_partitions);
        }
        let reported: BTreeSet<u32> = moves.iter().filter(|it| it.is_split).map(|it| it.partition).collect();
        let leaderless = |(it, _)| v1::Move { problem: "waiting for a leader".into(), ..it };
        let begun = state
            .splits
            .iter()
            .map(|(parent, split)| leaderless(progress::describe_split(state, *parent, split)));
        let waiting = state
            .to_split()
            .into_iter()
            .map(|route| progress::describe_waiting_split(state, route.partition));
        moves.extend(begun.chain(waiting).filter(|it| !reported.contains(&it.partition)));
        let reported: BTreeSet<u32> = moves.iter().filter(|it| !it.is_split).map(|it| it.partition).collect();
        let is_unknown = |id: &&PartitionId| !reported.contains(&id.0);
        let unknown = state.partitions.keys().filter(is_unknown);
        moves.extend(unknown.filter_map(|id| {
            progress::describe_without_leader(state, *id).or_else(|| progress::describe_lost(state, *id))
        }));
        let meta = self.view.local_member().map(|local_member| local_member.meta.status());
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
        Ok(v1::ListMovesResponse { moves, is_paused: state.is_paused(), change })
    }

    /// Returns the moves of the partitions that this node leads.
    pub fn led_moves(&self) -> Vec<v1::Move> {
        let Some(cluster) = self.view.cluster() else { return Vec::new() };
        let replicas = self.replicas.all();
        let own = self.view.own_number();
        let is_connected = |number| Some(number) == own || self.router.peers.is_connected(number);
        let led = replicas.iter().filter_map(|(id, replica)| {
            let status = replica.group.status();
            let transfer = |to| replica.group.transfer(to);
            let (bytes, is_halted) = (replica.totals.bytes(), replica.totals.is_halted());
            if status.role != Role::Leader {
                return None;
            }
            progress::describe(&cluster.state, *id, &status, bytes, is_halted, transfer, is_connected)
        });
        let splits = cluster.state.splits.iter().filter_map(|(parent, split)| {
            let (it, driver) = progress::describe_split(&cluster.state, *parent, split);
            let replica = self.replicas.replica(driver).filter(|replica| replica.group.leads())?;
            let copied_bytes = match driver == *parent {
                true => split.bytes.saturating_sub(replica.totals.moved_bytes()),
                false => split.bytes.min(replica.totals.bytes()),
            };
            let problem = replica.split_problem.lock().clone();
            Some(v1::Move { copied_bytes, problem, ..it })
        });
        led.chain(splits).collect()
    }

    /// Returns the partitions whose moves can't start, with the reasons. Only the leader of group 0 knows the reasons.
    pub fn stuck_partitions(&self) -> HashMap<u32, String> {
        self.status.obstacles.of_partitions().into_iter().map(|(id, why)| (id.0, why)).collect()
    }
}
