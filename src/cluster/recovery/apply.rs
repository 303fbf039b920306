//! Applies a recovery plan to one stopped node. Every step can be repeated, so running the same command again after a
//! crash completes the recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::stopped::{StoppedNode, check_owner, inspect, read_identity};
use super::{Plan, VERSION, copy};
use crate::cluster::membership::bootstrap::intent::{FENCE, JOINING};
use crate::proto::v1::JoinIntent;
use crate::storage::DataDir;
use crate::types::{GroupId, LogKey, NodeId, PartitionId, ReplicaId};
use crate::view::clock::revision_by_clock;
use crate::view::identity::Identity;
use crate::{disk, kv, lineage, meta, raft};

/// This file exists while a recovery is in progress. A node does not start if its data directory contains it.
const MARKER: &str = "RECOVERY";

/// The contents of the marker file.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Marker {
    /// The new cluster id from the plan.
    new_cluster_id: String,
    /// The term in which the groups on this node start.
    term: u64,
    copy: PathBuf,
    /// Whether the copy is complete. Until then, nothing else in the directory has changed.
    is_copied: bool,
}

impl Marker {
    fn read(dir: &Path) -> Result<Option<Marker>, String> {
        let path = dir.join(MARKER);
        match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text)
                .map(Some)
                .map_err(|error| format!("{}: {error}", path.display())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("{}: {error}", path.display())),
        }
    }

    fn write(&self, dir: &Path) -> Result<(), String> {
        let path = dir.join(MARKER);
        let text = serde_json::to_vec(self).map_err(|error| error.to_string())?;
        disk::write_atomic(&path, &text).map_err(|error| format!("{}: {error}", path.display()))
    }

    fn remove(dir: &Path) -> Result<(), String> {
        let removed = fs::remove_file(dir.join(MARKER)).and_then(|()| disk::sync_dir(dir));
        removed.map_err(|error| format!("{}: {error}", dir.join(MARKER).display()))
    }
}

/// Returns an error if a recovery of this directory was interrupted.
pub(crate) fn refuse_interrupted(dir: &Path) -> Result<(), String> {
    match Marker::read(dir)? {
        None => Ok(()),
        Some(marker) => Err(format!(
            "{}: a recovery was interrupted: run the same rushkv recover apply again, or replace the \
             directory with {}",
            dir.display(),
            marker.copy.display()
        )),
    }
}

/// The result of [`apply`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// Number of partitions that were recovered from this node's replicas.
    pub partitions: usize,
    /// Path of the copy of the original data directory.
    pub copy: PathBuf,
}

/// Applies the plan to the node with this data directory, after copying the whole directory to `copy`. If this is
/// called again after a crash, it resumes where it stopped, and keeps the copy from the first attempt.
///
/// # Errors
/// Returns an error if the plan does not match the current contents of the directory, or if a plan has already been
/// applied to it. In these cases, nothing has changed.
pub async fn apply(plan: &Plan, dir: &Path, copy: &Path) -> Result<Applied, String> {
    if plan.version != VERSION {
        return Err(format!(
            "the plan has version {}; this program supports version {VERSION}",
            plan.version
        ));
    }
    check_owner(dir)?;
    let here = dir.display();
    let identity = read_identity(&DataDir::open_existing(dir).map_err(|error| error.to_string())?)?;
    let marker = Marker::read(dir)?;
    if identity.cluster_id == plan.new_cluster_id {
        let Some(marker) = marker else {
            return Err(format!("{here}: this plan was already applied: start the node"));
        };
        Marker::remove(dir)?;
        return Ok(Applied { partitions: chosen_here(plan, &identity).count(), copy: marker.copy });
    }
    if identity.cluster_id != plan.old_cluster_id {
        return Err(format!(
            "{here} belongs to cluster {}, but the plan is for cluster {}: was another plan applied to it?",
            identity.cluster_id, plan.old_cluster_id
        ));
    }
    let Some(report) = plan.reports.iter().find(|report| report.disk_id == identity.disk_id) else {
        return Err(format!(
            "the plan contains no report of {}: create one from the reports of all surviving nodes",
            identity.name
        ));
    };
    let mut marker = match marker {
        Some(marker) if marker.new_cluster_id == plan.new_cluster_id => marker,
        Some(_) => {
            return Err(format!(
                "{here}: the recovery with another plan was interrupted: finish it, or restore its copy"
            ));
        }
        None => {
            copy::check(dir, copy)?;
            let now = super::Report { id: report.id.clone(), ..inspect(dir, disk::parent(copy)).await? };
            // If the recovered cluster is already running, it is too late for a new plan.
            let is_late = FENCE.read(dir)?.is_some_and(|fence| fence.other_cluster_id == plan.new_cluster_id);
            if now != *report && !is_late {
                return Err(format!(
                    "{} has changed since its report; if the plan is applied on another node, start both nodes until \
                     this one reports NODE_FENCED, and try again; otherwise, inspect all nodes again, keep them \
                     stopped, and create a new plan",
                    identity.name
                ));
            }
            // A replica that is kept is the only one in its group, so it may have a higher term than planned.
            let terms = now.replicas.iter().map(|replica| replica.term.max(replica.last_term) + 1);
            let term = terms.fold(plan.term, u64::max);
            let copy = std::path::absolute(copy).map_err(|error| format!("{}: {error}", copy.display()))?;
            let marker = Marker { new_cluster_id: plan.new_cluster_id.clone(), term, copy, is_copied: false };
            marker.write(dir)?;
            marker
        }
    };
    if !marker.is_copied {
        if let Err(problem) = copy::copy(dir, &marker.copy, MARKER) {
            // Nothing has changed yet, so the next attempt can use another path.
            Marker::remove(dir)?;
            return Err(problem);
        }
        marker.is_copied = true;
        marker.write(dir)?;
    } else if !marker.copy.exists() {
        return Err(format!(
            "{here}: a recovery was interrupted, and its copy {} is missing: put the copy back, and try \
             again",
            marker.copy.display()
        ));
    }
    let stopped = StoppedNode::open(dir).await?;
    become_only_voter(plan, marker.term, &stopped).await?;
    stopped.close()?;
    lineage::forget(dir).map_err(|error| format!("{here}: {error}"))?;
    let partitions = chosen_here(plan, &identity).count();
    let cluster_id = plan.new_cluster_id.clone();
    let clusters = plan.reports.iter().filter_map(|report| report.cluster.as_ref());
    let addresses =
        clusters.flat_map(|cluster| cluster.addresses.clone()).collect::<BTreeSet<_>>().into_iter().collect();
    JOINING.write(dir, &JoinIntent { cluster_id: cluster_id.clone(), addresses, ..JoinIntent::default() })?;
    let former_cluster_ids =
        [&identity.former_cluster_ids[..], std::slice::from_ref(&identity.cluster_id)].concat();
    Identity { cluster_id, bootstrapped_alone: false, former_cluster_ids, ..identity }.write(dir)?;
    Marker::remove(dir)?;
    Ok(Applied { partitions, copy: marker.copy })
}

/// Returns the partition replicas on this node that the plan has chosen.
fn chosen_here(plan: &Plan, identity: &Identity) -> impl Iterator<Item = LogKey> {
    let chosen =
        plan.chosen.iter().filter(|(group, choice)| **group > 0 && choice.number == identity.number.0);
    chosen.map(|(group, choice)| LogKey { group: GroupId(*group), replica: ReplicaId(choice.replica) })
}

async fn become_only_voter(plan: &Plan, term: u64, stopped: &StoppedNode) -> Result<(), String> {
    let StoppedNode { identity, wal, store, metrics, .. } = stopped;
    let text = |error: raft::OpenError| error.to_string();
    let leads_meta =
        plan.chosen.get(&GroupId::META.0).is_some_and(|choice| choice.number == identity.number.0);
    let meta_key = LogKey { group: GroupId::META, replica: meta::group0_replica(identity.number) };
    let chosen: Vec<LogKey> = chosen_here(plan, identity).collect();
    for key in store.present().map_err(|error| error.to_string())? {
        if key != meta_key && !chosen.contains(&key) {
            // Remove every replica that the plan has not chosen. Otherwise it could continue its old group together
            // with other old replicas.
            raft::forget(key, store.clone(), wal.log(key), false).await.map_err(text)?;
        }
    }
    // Group 0 raises the revisions, too, but a partition could take writes before that.
    let raise = kv::encode_command(&kv::Command::RaiseRevisions(revision_by_clock()));
    for key in chosen {
        let machine = kv::Machine::new(store.engine().recovers_prefix());
        let log = wal.log(key);
        raft::become_only_voter(key, store.clone(), log, machine, metrics, term, vec![raise.clone()])
            .await
            .map_err(text)?;
    }
    let (store, log) = (store.clone(), wal.log(meta_key));
    if !leads_meta {
        // The node with the chosen replica of group 0 will send this node a new one, as it does when a node joins the
        // cluster.
        return raft::forget(meta_key, store, log, true).await.map_err(text);
    }
    let actor = meta::Actor::local(rustix::process::geteuid().as_raw());
    let action = format!(
        "recover apply: later changes to users may be lost; old cluster ID {}; removed nodes: {}",
        plan.old_cluster_id,
        plan.lost_members.join(",")
    );
    let entry = meta::AuditEntry::new(crate::runtime::unix_ms(), actor, &action);
    let record = meta::Command::Audited { entry, command: Box::new(meta::Command::Record) };
    let commands =
        [meta::Command::Recover(recovery(plan)), record].iter().map(meta::encode_command).collect();
    let (machine, state) = meta::Machine::new();
    raft::become_only_voter(meta_key, store, log, machine, metrics, term, commands).await.map_err(text)?;
    match state.borrow().cluster_id == plan.new_cluster_id {
        true => Ok(()),
        false => {
            Err("the metadata group has rejected the recovery: restore the copy, and create a new plan"
                .into())
        }
    }
}

fn recovery(plan: &Plan) -> meta::Recovery {
    let partitions: BTreeMap<PartitionId, ReplicaId> = (plan.chosen.iter())
        .filter_map(|(group, choice)| Some((PartitionId(group.checked_sub(1)?), ReplicaId(choice.replica))))
        .collect();
    let members: BTreeSet<NodeId> = plan.reports.iter().map(|report| NodeId(report.number)).collect();
    let group0 = plan.chosen.get(&GroupId::META.0).map_or(NodeId(0), |choice| NodeId(choice.number));
    meta::Recovery {
        cluster_id: plan.new_cluster_id.clone(),
        members,
        group0,
        partitions,
        revision_base: revision_by_clock(),
    }
}
