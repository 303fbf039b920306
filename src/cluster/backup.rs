//! The cluster's part of backups and restores: cuts, and closing and opening all partitions.
//! `docs/decisions/backups.md` explains the design.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::budget::Call;
use crate::error::{Error, Reason, Result, excerpt, refused};
use crate::kv::Import;
use crate::meta::{Actor, BackupCommand, Command, Response, Restore, Setting, SplitPhase, State};
use crate::proto::v1::PartitionState;
use crate::replicas::Local;
use crate::request::Deadline;
use crate::router::Router;
use crate::runtime::unix_ms;
use crate::types::{NodeId, PartitionId};
use crate::version::VERSION_5;
use crate::view::clock::revision_by_clock;
use crate::view::{ClusterView, why_closed};
use rushkv_protocol::write::effect::revision_after_loss;

/// A node records each start of a copy, but at most one per reader in this time. A copy starts once for each partition.
const START_RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// A node records a reader that only continues a copy again after this time. Most start a new one every day.
const READ_RECORD_INTERVAL: Duration = Duration::from_hours(25);

/// The name of a user, and the hash of its token.
type Reader = (String, Option<[u8; 32]>);

/// The states of group 0 and of all partitions.
#[derive(Debug)]
pub struct Cut {
    pub metadata: Arc<State>,
    pub partitions: Vec<PartitionState>,
    pub at_unix_ms: u64,
}

#[derive(Debug)]
pub struct Backups {
    view: Arc<ClusterView>,
    router: Arc<Router>,
    /// The number of replicas for which this node has memory.
    replicas_max: u32,
    /// When this node has last recorded each reader, and whether that started a copy.
    readers: Mutex<BTreeMap<(Reader, bool), Instant>>,
}

impl Backups {
    pub(crate) fn new(local: &Local, router: Arc<Router>) -> Backups {
        let replicas_max = local.replicas.memory.replicas_max;
        Backups { view: local.view.clone(), router, replicas_max, readers: Mutex::default() }
    }

    /// Returns once the audit log names the reader of a cut or a copy. The reader chooses its position, so a read that
    /// does not start a copy needs an entry, too.
    pub async fn record_reader(&self, by: &Actor, starts_copy: bool, deadline: Deadline) -> Result<()> {
        let reader = ((by.name.clone(), by.token.map(|token| *token.as_bytes())), starts_copy);
        let interval = if starts_copy { START_RECORD_INTERVAL } else { READ_RECORD_INTERVAL };
        if self.readers.lock().get(&reader).is_some_and(|at| at.elapsed() < interval) {
            return Ok(());
        }
        let action = if starts_copy { "backup: copy all data" } else { "backup: read the users, or changes" };
        self.router.metadata.change_audited(by, action, Command::RecordOnce, deadline).await?;
        if starts_copy {
            // Unlike the audit log, this has the copies that follow each other closely, too.
            tracing::info!(user = by.name, client = by.address, "copy of all data started");
        }
        let mut readers = self.readers.lock();
        readers.retain(|_, at| at.elapsed() < READ_RECORD_INTERVAL);
        readers.insert(reader, Instant::now());
        Ok(())
    }

    /// Answers `Backup.TakeCut`.
    pub async fn cut(&self, dry_run: bool, deadline: Deadline) -> Result<Cut> {
        let metadata = self.view.metadata()?;
        if let Some(why) = why_closed(&metadata) {
            return Err(Error::new(Reason::ClusterRefused, why));
        } else if dry_run {
            return self.describe(metadata, deadline).await;
        }
        // Until then, the totals of a partition can include records outside of its range.
        let is_recovering = |phase| matches!(phase, SplitPhase::Recovering | SplitPhase::Recounting { .. });
        if metadata.splits.values().any(|split| is_recovering(split.phase)) {
            return Err(refused(
                "the partitions are still counting or removing moved records after the recovery",
            ));
        }
        let (partitions, at_unix_ms) = self.router.copies.cut(&metadata.generations(), deadline).await?;
        Ok(Cut { metadata, partitions, at_unix_ms })
    }

    async fn describe(&self, metadata: Arc<State>, deadline: Deadline) -> Result<Cut> {
        let partitions = self.router.copies.states(&metadata.generations(), deadline).await?;
        Ok(Cut { metadata, partitions, at_unix_ms: unix_ms() })
    }

    /// Returns the interval to record with a point. A single backup keeps that of the runner, whose points are still due.
    pub fn interval_ms(&self, target: u32, reported_ms: u64) -> u64 {
        let of_runner =
            || Some(self.view.cluster()?.state.backups.targets.get(&target)?.verified()?.interval_ms);
        if reported_ms == 0 { of_runner().unwrap_or(0) } else { reported_ms }
    }

    /// Answers `Backup.ForgetTarget`. Returns whether the target was known.
    pub async fn forget(&self, id: u32, by: &Actor, deadline: Deadline) -> Result<bool> {
        let metadata = self.view.metadata()?;
        let target = metadata.backups.targets.get(&id);
        if let Some(runner) = target.and_then(|target| target.runner(unix_ms())) {
            let message = format!(
                "the runner {runner} has the lease for the target {id:08x}; stop it or, if it has died, try again in 30 seconds"
            );
            return Err(Error::new(Reason::ClusterRefused, message));
        }
        let (action, forget) =
            (format!("backup forget {id:08x}"), Command::Backup(BackupCommand::Forget(id)));
        self.router.metadata.change_audited(by, &action, forget, deadline).await?;
        Ok(target.is_some())
    }

    /// Fails unless the cluster has no keys, or is being restored.
    pub async fn check_restore(&self, deadline: Deadline) -> Result<Cut> {
        let cut = self.describe(self.view.metadata()?, deadline).await?;
        if cut.metadata.backups.restore.is_none() {
            check_empty(&cut, cut.partitions.iter())?;
        }
        Ok(cut)
    }

    /// Returns once all partitions are closed, and contain nothing but imports. There are then enough of them for `data_bytes`.
    pub async fn begin_restore(
        &self,
        restore: Restore,
        revision_max: u64,
        data_bytes: u64,
        by: &Actor,
        deadline: Deadline,
    ) -> Result<Cut> {
        let before = self.check_restore(deadline).await?;
        if let Some(replaced) = restore.replaces {
            match &before.metadata.backups.restore {
                Some(running) if *running == restore => {}
                // That restore may have been interrupted before it found the keys of a client.
                Some(running) if running.id == replaced => check_only_imports(&before, running)?,
                _ => return Err(ended()),
            }
        }
        let revision_base = revision_after_loss(revision_by_clock(), revision_max);
        let begin = BackupCommand::BeginRestore { restore: restore.clone(), revision_base };
        let cut = self.change(begin, &format!("restore {}", restore.point), by, deadline).await?;
        if cut.metadata.backups.restore.as_ref() != Some(&restore) {
            return Err(ended());
        }
        // Each caller sees the same keys here, so nobody has imported anything if there are some.
        if let Err(error) = check_only_imports(&cut, &restore) {
            self.change(BackupCommand::AbortRestore(restore.id), "restore aborted", by, deadline).await?;
            return Err(error);
        }
        let Some(partitions) = self.partitions_to_create(&cut, data_bytes) else { return Ok(cut) };
        let divide = BackupCommand::Divide { id: restore.id, partitions };
        self.change(divide, &format!("restore into {partitions} partitions"), by, deadline).await
    }

    /// Returns the number of partitions for a restore, if the closed cluster should and can get more. Otherwise, the partitions
    /// would split after the restore, and copy the data once more for each doubling.
    fn partitions_to_create(&self, closed: &Cut, data_bytes: u64) -> Option<u32> {
        let state = &closed.metadata;
        let is_possible = state.version >= VERSION_5 && closed.partitions.iter().all(|it| it.key_count == 0);
        let is_automatic = state.setting(Setting::Partitions) == Some(0);
        // A new partition on nodes that are down would have no leader, and the restore could not continue.
        let is_up =
            |node: &NodeId| Some(*node) == self.view.own_number() || self.router.peers.is_connected(*node);
        let is_possible = is_possible && state.members.keys().all(is_up);
        // This node may get a replica of each.
        let count_max = 1 << self.replicas_max.max(1).ilog2();
        let count = state.partitions_needed(data_bytes).min(count_max);
        (is_possible && is_automatic && count as usize > state.partitions.len()).then_some(count)
    }

    /// Answers `Backup.ClearPartition`. Returns where the next call starts.
    pub async fn clear(
        &self,
        partition: PartitionId,
        generation: u64,
        start: Bytes,
        call: &Call,
    ) -> Result<Option<Bytes>> {
        let states = self.router.copies.states(&[(partition, generation)].into(), call.deadline).await?;
        let is_clearing =
            |state: &&PartitionState| state.import_position.first().is_none_or(|byte| *byte == 0);
        let Some(state) = states.first().filter(is_clearing) else {
            return Err(Error::new(
                Reason::ClusterRefused,
                "the partition has imports; is another restore running?",
            ));
        };
        let (keys, next_key) = self.router.copies.stored_keys(partition, generation, start, call).await?;
        let import = Import {
            generation,
            after: state.import_position.clone(),
            // Each import raises the revision, so this is a new position.
            position: [&[0], &state.revision.to_be_bytes()[..]].concat().into(),
            records: keys.into_iter().map(|key| (key, None)).collect(),
            ..Import::default()
        };
        self.router.copies.import(partition, import, call).await?;
        Ok(next_key)
    }

    /// Closes or opens the cluster, and waits until all partitions have followed.
    pub async fn change(
        &self,
        command: BackupCommand,
        action: &str,
        by: &Actor,
        deadline: Deadline,
    ) -> Result<Cut> {
        let response =
            self.router.metadata.change_audited(by, action, Command::Backup(command), deadline).await?;
        let Response::Epoch(epoch) = response else {
            return Err(Error::new(Reason::Internal, format!("group 0 has responded with {response:?}")));
        };
        // Don't wait for the state that the command creates: another caller may have changed it again.
        let mut clusters = self.view.cluster.subscribe();
        let applied = clusters.wait_for(|it| it.as_ref().is_some_and(|it| it.state.epoch >= epoch));
        let unknown = |why: &str| Error::new(Reason::OutcomeUnknown, format!("{}: {why}", excerpt(action)));
        drop(tokio::time::timeout_at(deadline, applied).await.map_err(|_| unknown("this node lags behind"))?);
        self.describe(self.view.metadata()?, deadline).await.map_err(|error| unknown(&error.message))
    }
}

fn ended() -> Error {
    Error::new(Reason::ClusterRefused, "another caller has ended this restore")
}

/// Fails if a closed cluster has keys of clients. In an open one, an import position can also come from a split.
fn check_only_imports(cut: &Cut, restore: &Restore) -> Result<()> {
    if restore.replaces.is_some() {
        // The cluster has been closed since it passed this check.
        return Ok(());
    }
    check_empty(cut, cut.partitions.iter().filter(|it| it.import_position.is_empty()))
}

fn check_empty<'a>(cut: &Cut, partitions: impl Iterator<Item = &'a PartitionState>) -> Result<()> {
    let keys: u64 = partitions.map(|it| it.key_count).sum();
    if keys == 0 {
        return Ok(());
    }
    let restored = cut.metadata.backups.restored.as_ref().map_or("", |_| " has been restored already, and");
    let message = format!(
        "the cluster{restored} is not empty (keys: {keys}); restore into a new cluster, or use --prefix to put some keys back"
    );
    Err(Error::new(Reason::ClusterRefused, message))
}
