//! Dissolves a single-node cluster, so that its node can join another cluster. This supports the workflow of the
//! original RushKV, which starts each node alone and joins the nodes afterwards. The steps are as follows
//! (`docs/decisions/bootstrap.md` explains their order):
//!
//! 1. Group 0 commits `Seal`. From then on, no node can join this cluster.
//! 2. Each partition commits a seal. Later writes have no effect, and the response says whether any earlier write had
//!    an effect.
//! 3. The node contacts the other cluster, which must not be sealed itself.
//! 4. The file `JOINING` records which cluster to join. From here on, the dissolution can't be cancelled.
//! 5. The process restarts, empties its data directory, and requests admission like any new node.
//!
//! If a check fails before step 4, everything is unsealed. After a crash, the node continues where it stopped.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};

use super::intent::JOINING;
use super::join::HELLO_INTERVAL;
use crate::budget::Call;
use crate::cluster::membership::Membership;
use crate::error::{Error, Reason, Result, excerpt, refused};
use crate::meta::{self, Command, JoinTarget};
use crate::proto::v1;
use crate::request::Deadline;
use crate::supervisor::{Ending, Pulse};
use crate::types::PartitionId;
use crate::view::local_member::leads;
use crate::{crash_point, kv};

/// Timeout for one command to a group of this node.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// How many times and how long to try contacting the other cluster's members before treating that cluster as
/// unreachable. This cluster accepts no writes in the meantime.
const TARGET_ATTEMPTS: usize = 10;
const TARGET_TIMEOUT: Duration = Duration::from_secs(20);

/// Progress of the dissolution.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::cluster) enum Dissolution {
    /// No dissolution was requested, or its outcome has not been decided yet.
    Undecided,
    /// The cluster stays as it is, for this reason.
    Cancelled(String),
    /// The join intent is durable: the node leaves this cluster.
    Decided,
}

pub(crate) async fn run(membership: Arc<Membership>, pulse: Pulse) -> Ending {
    loop {
        match membership.continue_dissolution().await {
            Ok(true) => return pulse.rest().await,
            Ok(false) => {}
            Err(error) => tracing::info!(%error, "failed to dissolve the cluster, retrying"),
        }
        pulse.pause(HELLO_INTERVAL).await;
    }
}

impl Membership {
    /// Dissolves this node's single-node cluster, so that the node can join the cluster that `request` names. Returns
    /// once the decision is durable. Repeated calls have no effect.
    ///
    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if the cluster can't be dissolved. In that case, nothing has changed.
    pub(crate) async fn dissolve(&self, request: v1::DissolveRequest, deadline: Deadline) -> Result<()> {
        if self.accept_invitation(&request).await? {
            return Ok(());
        }
        // A fenced node may join the cluster that it was mistaken for.
        let cluster = self.view.require_cluster()?;
        let refuse = |why: String| Err(Error::new(Reason::ClusterRefused, why));
        let name = &self.options.name;
        if request.cluster_name != cluster.state.cluster_name {
            return refuse(format!(
                "\"{name}\" belongs to a cluster named \"{}\", not \"{}\"",
                cluster.state.cluster_name,
                excerpt(&request.cluster_name)
            ));
        }
        // Refuse early if the cluster is in use. The partitions are checked again when they are sealed.
        if self.replicas.all().iter().any(|(_, replica)| replica.totals.is_written()) {
            return refuse(in_use_message(self.view.name()));
        }
        self.dissolution.send_if_modified(|state| {
            let again = matches!(state, Dissolution::Cancelled(_));
            if again {
                *state = Dissolution::Undecided;
            }
            again
        });
        let mut outcome = self.dissolution.subscribe();
        let target = JoinTarget { cluster_id: request.cluster_id, addresses: request.addresses };
        self.router.metadata.change(&Command::Seal(target), deadline).await?;
        let decided = outcome.wait_for(|state| *state != Dissolution::Undecided);
        match timeout_at(deadline, decided).await {
            Ok(Ok(state)) => match &*state {
                Dissolution::Cancelled(why) => refuse(why.clone()),
                Dissolution::Undecided | Dissolution::Decided => Ok(()),
            },
            Ok(Err(_)) | Err(_) => Err(Error::new(
                Reason::OutcomeUnknown,
                format!(
                    "\"{name}\" has started to dissolve its cluster: repeat the request to learn the outcome"
                ),
            )),
        }
    }

    /// Lets a node without a cluster skip to step 4. Returns false if it has one, or has begun to create or join one.
    async fn accept_invitation(&self, request: &v1::DissolveRequest) -> Result<bool> {
        let _lock = self.bootstrap_lock.lock().await;
        if self.view.local_member().is_some() || self.join_intent.is_some() {
            return Ok(false);
        }
        let intent = v1::JoinIntent {
            cluster_id: request.cluster_id.clone(),
            addresses: request.addresses.clone(),
            left_disk_id: self.data_dir.disk_id().to_string(),
            keeps_data: false,
        };
        // Without an await, so that a caller that gives up can't release the lock while the file may still appear.
        if let Err(why) = JOINING.write(self.data_dir.path(), &intent) {
            // If the file exists, the next start empties the data directory, so this process must not create a cluster.
            self.supervisor
                .fail(format!("it is unknown whether this node has accepted an invitation: {why}"));
            return Err(refused(why));
        }
        self.dissolution.send_replace(Dissolution::Decided);
        Ok(true)
    }

    /// Returns whether the process is about to restart in order to join another cluster.
    pub(super) fn is_leaving(&self) -> bool {
        *self.dissolution.borrow() == Dissolution::Decided
    }

    /// Resolves when the process has to restart in order to join another cluster.
    pub async fn restart_required(&self) {
        let mut outcome = self.dissolution.subscribe();
        if outcome.wait_for(|state| *state == Dissolution::Decided).await.is_err() {
            // Never resolve: the node was dropped, and its caller is shutting down.
            std::future::pending().await
        }
    }

    /// Continues the dissolution if group 0 is sealed. Returns whether the decision to leave is durable.
    async fn continue_dissolution(&self) -> Result<bool> {
        let Some(local_member) = self.view.local_member() else { return Ok(false) };
        let is_sealed = must_dissolve(&local_member.state.borrow(), self.data_dir.disk_id());
        if !is_sealed || !leads(&local_member.meta) {
            return Ok(false);
        }
        // First apply all committed entries, because a later one may have removed the seal.
        local_member.meta.read(Instant::now() + STEP_TIMEOUT).await.map_err(refused)?;
        let state = local_member.state.borrow().clone();
        match &state.sealed {
            Some(target) if must_dissolve(&state, self.data_dir.disk_id()) => {
                self.carry_out(&state, target).await
            }
            _ => Ok(false),
        }
    }

    /// Carries out the steps that follow the seal of group 0. Returns whether the decision to leave is durable.
    async fn carry_out(&self, state: &meta::State, target: &JoinTarget) -> Result<bool> {
        crash_point::reached("dissolve.sealed");
        let mut is_written = false;
        for id in state.partitions.keys() {
            let answer = self.propose_step(*id, &kv::Command::Seal).await?;
            // Any other response counts as written, which keeps the cluster.
            is_written |= kv::decode_response(&answer).map_err(|error| internal(*id, &error))?
                != kv::Response::WasWritten(false);
        }
        crash_point::reached("dissolve.partitions-sealed");
        let refusal = match is_written {
            true => Some(in_use_message(self.view.name())),
            false => self.target_refusal(target).await,
        };
        if let Some(why) = refusal {
            self.cancel_dissolution(state, why).await?;
            return Ok(false);
        }
        let join_intent = v1::JoinIntent {
            cluster_id: target.cluster_id.clone(),
            addresses: target.addresses.clone(),
            left_disk_id: self.data_dir.disk_id().to_string(),
            keeps_data: false,
        };
        let dir = self.data_dir.path().to_path_buf();
        let write = move || JOINING.write(&dir, &join_intent).map_err(|why| (why, JOINING.read(&dir)));
        let written = tokio::task::spawn_blocking(write).await;
        if let Err((why, there)) = written.map_err(refused)? {
            if there == Ok(None) {
                return Err(refused(why));
            }
            // The file may exist despite the error. If it does, the next start empties the data directory, so this
            // process must neither unseal the cluster nor acknowledge another write.
            self.supervisor.fail(format!("it is unknown whether this node has dissolved its cluster: {why}"));
            return std::future::pending().await;
        }
        tracing::info!(cluster_id = target.cluster_id, "dissolving this single-node cluster to join another");
        crash_point::reached("dissolve.intent-written");
        self.dissolution.send_replace(Dissolution::Decided);
        Ok(true)
    }

    /// Returns the reason why this node can't join the other cluster, or `None` if it can. This check has to run after
    /// this cluster is sealed: that way, if two clusters try to join each other, whichever is sealed last sees the
    /// other's seal.
    async fn target_refusal(&self, target: &JoinTarget) -> Option<String> {
        let until = Instant::now() + TARGET_TIMEOUT;
        let mut why = String::new();
        for attempt in 0..TARGET_ATTEMPTS {
            if attempt > 0 {
                sleep(HELLO_INTERVAL).await;
            }
            if Instant::now() >= until {
                break;
            }
            let asked =
                target.addresses.iter().map(|address| async move { (address, self.hello(address).await) });
            for (address, answer) in join_all(asked).await {
                match answer {
                    Ok(peer_state) if peer_state.cluster_id != target.cluster_id => {
                        why = format!("{address} is not a member of cluster {}", target.cluster_id);
                    }
                    Ok(peer_state) if peer_state.sealed => {
                        return Some(format!(
                            "the cluster at {address} is being dissolved, too: join one after the other"
                        ));
                    }
                    Ok(_) => return None,
                    Err(error) => why = format!("{address}: {error}"),
                }
            }
        }
        Some(format!("no member of the other cluster can be reached: {why}"))
    }

    async fn propose_step(&self, id: PartitionId, command: &kv::Command) -> Result<bytes::Bytes> {
        let call = Call::internal(Instant::now() + STEP_TIMEOUT);
        self.router.leaders.propose(id.group(), kv::encode_command(command), &call).await
    }

    /// Unseals the partitions, and then group 0. If the node crashes in between, group 0 is still sealed, so the next
    /// start resumes the dissolution and can cancel it again.
    async fn cancel_dissolution(&self, state: &meta::State, why: String) -> Result<()> {
        for id in state.partitions.keys() {
            self.propose_step(*id, &kv::Command::Unseal).await?;
        }
        crash_point::reached("dissolve.partitions-unsealed");
        self.router.metadata.change(&Command::Unseal, Instant::now() + STEP_TIMEOUT).await?;
        tracing::warn!(why, "the dissolution of this cluster was cancelled");
        self.dissolution.send_replace(Dissolution::Cancelled(why));
        Ok(())
    }
}

/// Explains why a node can't dissolve its cluster.
pub(super) fn in_use_message(name: &str) -> String {
    format!(
        "\"{name}\" has accepted writes in its own cluster, and they would be lost: export them (rushkv-cli export), \
         start the node with a new data_dir, and import them after it has joined"
    )
}

/// Returns whether this state requires the node with this disk id to dissolve its cluster. A node that joins a cluster
/// applies the whole log of group 0, and must ignore an old seal that was meant for another node.
fn must_dissolve(state: &meta::State, disk_id: &str) -> bool {
    state.sealed.is_some()
        && state.members.len() == 1
        && state.members.values().all(|member| member.disk_id == disk_id)
}

fn internal(id: PartitionId, error: &dyn std::fmt::Display) -> Error {
    Error::new(Reason::Internal, format!("partition {id}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::testing::{member, new_cluster};

    #[test]
    fn a_new_member_ignores_old_seals_of_other_nodes() {
        let mut state = new_cluster(4, [member("a")]);
        assert!(!must_dissolve(&state, "disk-a"));
        let target = JoinTarget { cluster_id: "t".into(), addresses: Vec::new() };
        state.apply(Command::Seal(target)).unwrap();
        assert!(must_dissolve(&state, "disk-a"));
        assert!(!must_dissolve(&state, "disk-b"));
    }
}
