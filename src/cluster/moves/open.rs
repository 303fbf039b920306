//! Applies the state of group 0 to this node: the members' addresses, the routing table, the node's replicas, and the
//! creation of groups.
//!
//! A node opens a replica only if the applied state contains the replica's id, never because of a message. Only the
//! initial voters of a group may initialize it, all with the same members, and only while its state is `Creating`
//! (invariant 8).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{Reconciler, plan};
use crate::error::{Result, refused};
use crate::replicas::LocalReplica;
use crate::router::txn::Resolver;
use crate::supervisor::{Ending, Pulse};
use crate::types::{LogKey, NodeId, PartitionId, ReplicaId};
use crate::version::VERSION_6;
use crate::view::Cluster;
use crate::view::local_member::LocalMember;
use crate::{crash_point, kv, meta, raft};

/// Pause before a failed report to group 0 is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Maximum time to wait for a change in group 0. There is a limit because the node has to report destroyed replicas
/// even if nothing changes.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Time allowed for the first initial voter to report a new group, before the others do.
const REPORT_DELAY: Duration = Duration::from_secs(5);

/// Timeout for a report to group 0.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Applies the newest state of group 0 that this node has.
pub(crate) async fn catch_up(reconciler: &Arc<Reconciler>) -> Result<()> {
    match reconciler.view.local_member() {
        Some(local_member) => reconciler.apply_state(&local_member).await,
        None => Ok(()),
    }
}

pub(crate) async fn run(reconciler: Arc<Reconciler>, pulse: Pulse) -> Ending {
    let mut waiting_since = BTreeMap::new();
    loop {
        let mut local_members = reconciler.view.local_member.subscribe();
        let Some(local_member) = local_members.borrow_and_update().clone() else {
            drop(pulse.wait(local_members.changed()).await);
            continue;
        };
        let mut states = local_member.state.clone();
        states.mark_unchanged();
        reconciler.apply_state(&local_member).await.map_err(|error| error.to_string())?;
        // `|` does not short-circuit, so both functions run.
        let more = reconciler.report_created(&mut waiting_since).await | reconciler.report_destroyed().await;
        let changed = async {
            tokio::select! {
                biased;
                // A contradicted replica of group 0 has closed this channel for good.
                Ok(()) = states.changed() => {}
                _ = local_members.changed() => {}
            }
        };
        // Wait for the next change, but no longer than the pause.
        drop(pulse.wait(timeout(if more { RETRY_PAUSE } else { PAUSE_MAX }, changed)).await);
    }
}

impl Reconciler {
    async fn apply_state(self: &Arc<Reconciler>, local_member: &LocalMember) -> Result<()> {
        // Read the state under the lock, so that an older state never replaces a newer one.
        let _lock = self.state_lock.lock().await;
        let state = &local_member.state.borrow().clone();
        if !state.has_cluster() {
            return Ok(());
        }
        let me = local_member.number();
        let known = self.view.cluster().map(|cluster| cluster.state.clone());
        if known.is_none_or(|known| addresses_differ(&known, state)) {
            self.replicas.persist_addresses().await?;
        }
        (self.hooks.on_state)(state);
        if self.view.cluster().is_none() {
            self.replicas
                .memory
                .warn_of_replicas(state.partitions.values().filter(|partition| partition.wants(me)).count());
        }
        let routing = state.routing().map_err(refused)?;
        self.open_excluded(state, me).await?;
        let present = self.replicas.all().into_iter().map(|(id, replica)| (id, replica.group.key().replica));
        let present: BTreeSet<(PartitionId, ReplicaId)> = present.collect();
        for open in plan::replicas_to_open(state, me, &present, &self.destroyed_replicas()?) {
            // A node holds one replica of a partition at a time, so an older one has to be closed first.
            if self.replicas.replica(open.partition).is_none() {
                self.open_replica(state, open).await?;
            }
        }
        self.view.cluster.send_replace(Some(Arc::new(Cluster { state: state.clone(), routing })));
        Ok(())
    }

    /// Opens replicas on this node that are no longer in the state of group 0, because their groups excluded them while
    /// the node was offline. Once they are open, the usual checks destroy them, and newer replicas can take their
    /// place. Otherwise the write-ahead log would keep copying their entries to new segments forever.
    async fn open_excluded(self: &Arc<Reconciler>, state: &meta::State, me: NodeId) -> Result<()> {
        for key in self.replicas.store.unopened() {
            let Some(partition) = key.group.partition() else { continue };
            let is_its = key.replica.node() == me && state.has_discarded(partition, key.replica);
            if is_its && self.replicas.replica(partition).is_none() {
                let open = plan::Open { partition, replica: key.replica, initialize: None };
                self.open_replica(state, open).await?;
            }
        }
        Ok(())
    }

    async fn open_replica(self: &Arc<Reconciler>, state: &meta::State, open: plan::Open) -> Result<()> {
        let plan::Open { partition: id, replica, initialize } = open;
        let key = LogKey { group: id.group(), replica };
        let feed = self.replicas.feed_memory.ring();
        let machine =
            kv::Machine::new(self.replicas.store.engine().recovers_prefix()).with_feed(feed.clone());
        let totals = machine.totals();
        let is_new = match initialize {
            Some(voters) => raft::create_log(self.replicas.wal.log(key), &voters).await.map_err(refused)?,
            None => false,
        };
        let group = (self.hooks.open)(&self.replicas, key, machine).await?;
        let initial = state.partitions.get(&id).map_or(&[][..], |partition| &partition.initial_replicas);
        if initial == [replica]
            && state.current_replicas(id) == [replica]
            && !group.condition().is_stopped()
            && !group.is_initialized().await.map_err(refused)?
        {
            return Err(refused(format!(
                "the log of partition {id} is empty, but this node had the only copy of its data: restore the whole \
                 data_dir, wal included, from a copy, or save its records with rushkv salvage"
            )));
        }
        if is_new {
            crash_point::reached("bootstrap.partition-created");
            group.start_first_election(initial.first() == Some(&replica));
        } else {
            group.elect_if_alone().await;
            if state.version >= VERSION_6 {
                group.campaign_if_former_leader();
            }
        }
        self.supervisor.spawn(kv::expire(group.clone(), totals.clone(), self.removal_schedule.clone()));
        let replica = Arc::new(LocalReplica::new(group, totals, feed));
        self.supervisor.spawn(Resolver::new(&self.router.transactions, id, &replica).run());
        self.replicas.insert(id, replica);
        Ok(())
    }

    /// Returns the replicas that were destroyed on this node.
    fn destroyed_replicas(&self) -> Result<BTreeSet<(PartitionId, ReplicaId)>> {
        let keys = self.replicas.store.destroyed_replicas().map_err(refused)?;
        Ok(keys.into_iter().filter_map(|key| Some((key.group.partition()?, key.replica))).collect())
    }

    /// Reports new groups to group 0. Returns whether anything is left to do. `since` contains the time at which this node
    /// started to wait for each group.
    async fn report_created(&self, since: &mut BTreeMap<LogKey, Instant>) -> bool {
        let Some(cluster) = self.view.cluster() else { return false };
        let mut more = false;
        for (id, partition) in &cluster.state.partitions {
            if partition.creation == meta::CreationState::Created {
                continue;
            }
            let Some(replica) = self.replicas.replica(*id) else { continue };
            let key = replica.group.key();
            let voters = partition.initial_voters();
            if !voters.contains(&key.replica) {
                continue;
            }
            if replica.group.condition().is_stopped() {
                continue; // a quarantined replica does not respond
            }
            let waited = since.entry(key).or_insert_with(Instant::now).elapsed();
            let is_turn = partition.initial_replicas.first() == Some(&key.replica) || waited >= REPORT_DELAY;
            // Report the group only after it has applied an entry, because applied entries are on a majority of disks.
            // A group that exists on only one disk could be lost with that disk.
            let begun = replica.totals.assignment().is_some();
            if !begun || !is_turn {
                more = true;
                continue;
            }
            let command = meta::Command::PartitionCreated(*id);
            if let Err(error) = self.router.metadata.change(&command, Instant::now() + REPORT_TIMEOUT).await {
                tracing::debug!(%error, partition = %id, "failed to report a new group, retrying");
                more = true;
            }
        }
        since.retain(|key, _| {
            let of = |(id, partition): (&PartitionId, &meta::Partition)| {
                id.group() == key.group && partition.creation == meta::CreationState::Creating
            };
            cluster.state.partitions.iter().any(of)
        });
        more
    }

    /// Reports replicas that group 0 wants on this node, but that were destroyed here earlier. Returns whether a report
    /// failed.
    async fn report_destroyed(&self) -> bool {
        let (Some(cluster), Some(local_member)) = (self.view.cluster(), self.view.local_member()) else {
            return false;
        };
        let destroyed = match self.destroyed_replicas() {
            Ok(destroyed) => destroyed,
            Err(error) => {
                // Only log the error: the next update from group 0 reads the deletion markers, too, and makes the process
                // exit if that fails.
                tracing::warn!(%error, "failed to read the deletion markers of destroyed replicas");
                return true;
            }
        };
        let mut more = false;
        for (partition, replica) in
            plan::replicas_to_replace(&cluster.state, local_member.number(), &destroyed)
        {
            let command = meta::Command::ReplaceDestroyed { partition, replica };
            match self.router.metadata.change(&command, Instant::now() + REPORT_TIMEOUT).await {
                Ok(_) => tracing::info!(%partition, %replica, "replacing a destroyed replica with a new one"),
                Err(error) => {
                    tracing::debug!(%error, %partition, %replica, "failed to report a destroyed replica");
                    more = true;
                }
            }
        }
        more
    }
}

/// Returns whether any member's address has changed.
fn addresses_differ(known: &meta::State, now: &meta::State) -> bool {
    let addresses = |state: &meta::State| -> Vec<(NodeId, String)> {
        state.members.iter().map(|(number, member)| (*number, member.address.clone())).collect()
    };
    addresses(known) != addresses(now)
}
