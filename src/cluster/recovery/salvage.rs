//! Implements `rushkv salvage`, which saves the intact records of a stopped node (`docs/decisions/corruption.md`).
//!
//! The data directory is only read. What is readable of its engine goes to a temporary one. The log is applied to that,
//! because after a crash, it alone has the last writes. The records are then read from there.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::copy::{Temporary, copy_tree};
use crate::hint::START_OVER;
use crate::kv::salvage::{Commits, Losses, Partition};
use crate::kv::{self, Assignment, Record};
use crate::raft::{self, SalvagedKeyspace};
use crate::storage::{self, DataDir, Engine, Loss};
use crate::types::{GroupId, LogKey};
use crate::{placement, wal};

/// The files next to the engine that say where the log has to be applied from.
const POSITION_FILES: [&str; 2] = ["checkpoint", "committed"];

#[derive(Debug)]
pub struct Options<'a> {
    pub dir: &'a Path,
    /// A directory with room for a copy of `dir`.
    pub scratch: &'a Path,
    /// The numbers of the partitions to save. Empty for all.
    pub partitions: &'a [u32],
    /// Whether to save the values that may have been replaced or deleted, too.
    pub includes_outdated: bool,
}

/// Receives the results.
pub trait Output {
    /// Announces a step that may take long.
    fn start(&mut self, step: &str);

    /// Stores a record. Its expiry is the time that it has left.
    fn save(&mut self, key: &[u8], record: &Record) -> io::Result<()>;

    /// Called after the records of each partition.
    fn report(&mut self, report: &Report);
}

/// What was saved of a partition.
#[derive(Debug)]
pub struct Report {
    /// `None` if the list of replicas is lost.
    pub partition: Option<u32>,
    pub saved: u64,
    /// The number of keys that the partition had, including expired ones. `None` if that is lost.
    pub expected: Option<u64>,
    pub losses: Losses,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Refused(String),
    #[error("can't write the records: {0}")]
    Output(io::Error),
    #[error(transparent)]
    Storage(#[from] storage::Error),
    #[error(transparent)]
    Store(#[from] raft::StoreError),
    #[error(transparent)]
    Read(#[from] kv::StateError),
}

fn refused(error: impl std::fmt::Display) -> Error {
    Error::Refused(error.to_string())
}

/// Passes the intact records in a data directory to `output`. Returns whether they are all that the node had.
///
/// # Errors
/// Fails if the directory is in use, if it lacks a chosen partition or has none, or if the records can't be written.
pub async fn salvage(options: &Options<'_>, output: &mut impl Output) -> Result<bool, Error> {
    let _lock = DataDir::lock_to_read(options.dir)?;
    let kind = DataDir::guess_engine(options.dir)?;
    let temporary = Temporary::with_room_for(options.dir, options.scratch).map_err(Error::Refused)?;
    let engine = storage::open(kind, &temporary.path().join("engine"), &storage::Options::default())?;
    let copy = Copy { options, dir: temporary.path(), engine: engine.clone() };
    let result = copy.salvage(output).await;
    // Its threads must not write to the directory while that is deleted. Nothing in it has to be durable.
    drop(engine.close());
    result
}

/// A replica of a partition in the copy.
struct Replica {
    /// `None` if the list of replicas is lost.
    key: Option<LogKey>,
    partition: Partition,
    /// Why writes that only the log has are missing.
    replay_error: Option<String>,
}

impl Replica {
    fn number(&self) -> Option<u32> {
        Some(self.key?.group.partition()?.0)
    }

    /// A replica whose number is lost could belong to any partition.
    fn may_be(&self, partition: u32) -> bool {
        self.number().is_none_or(|number| number == partition)
    }
}

/// The temporary copy of a data directory.
struct Copy<'a> {
    options: &'a Options<'a>,
    dir: &'a Path,
    engine: Arc<dyn Engine>,
}

impl Copy<'_> {
    async fn salvage(&self, output: &mut impl Output) -> Result<bool, Error> {
        output.start("reading the storage engine");
        let losses =
            storage::salvage(self.engine.kind(), &self.options.dir.join("engine"), self.engine.as_ref())?;
        let mut replicas = Vec::new();
        for SalvagedKeyspace { key, keyspace, losses } in raft::salvaged_keyspaces(&self.engine, &losses)? {
            if key.is_none_or(|key| key.group != GroupId::META) {
                replicas.push(Replica {
                    key,
                    partition: Partition::open(keyspace, losses)?,
                    replay_error: None,
                });
            }
        }
        self.check_chosen_partitions(&replicas)?;

        output.start("applying the write-ahead log");
        let is_clean = self.options.dir.join("CLEAN").exists();
        self.replay(&mut replicas, &losses, is_clean).await;

        let mut commits = Commits::new();
        for replica in &replicas {
            replica.partition.add_commits(&mut commits)?;
        }
        let assignments = replicas.iter().filter_map(|replica| replica.partition.assignment());
        let filling: Vec<Assignment> = assignments.filter(|assignment| !assignment.is_open).collect();
        replicas.retain(|replica| self.is_wanted(replica));
        if replicas.is_empty() {
            let dir = self.options.dir.display();
            return Err(refused(format!("{dir} has no readable replica of a partition to save")));
        }
        let mut is_complete = true;
        for mut replica in replicas {
            replica.partition.settle(is_clean || self.engine.recovers_prefix(), &commits)?;
            let report = self.save(replica, &filling, output)?;
            output.report(&report);
            is_complete &= report.losses.is_empty();
        }
        Ok(is_complete)
    }

    fn check_chosen_partitions(&self, replicas: &[Replica]) -> Result<(), Error> {
        let is_held = |number: u32| replicas.iter().any(|replica| replica.may_be(number));
        let Some(missing) = self.options.partitions.iter().find(|number| !is_held(**number)) else {
            return Ok(());
        };
        let dir = self.options.dir.display();
        Err(refused(format!("{dir} has no replica of partition {missing}; remove it from --partition")))
    }

    /// Applies the log to each replica, and notes in it if writes are lost because that fails.
    async fn replay(&self, replicas: &mut [Replica], losses: &[Loss], is_clean: bool) {
        // Opening the store would delete the keyspaces that it has no replica for.
        let is_listed =
            raft::has_intact_state(losses) && replicas.iter().all(|replica| replica.key.is_some());
        let replay = match is_listed {
            true => Replay::open(self, is_clean),
            false => Err("the list of replicas is corrupted".into()),
        };
        // After a clean stop, the engine has all writes, and its mark shows if some of them are corrupted.
        let needs_log = !is_clean || !crate::storage::has_durable_mark(&self.options.dir.join("engine"));
        for replica in replicas {
            let result = match (&replay, replica.key) {
                (Ok(replay), Some(key)) => replay.apply(key).await,
                (Ok(_), None) => Ok(()),
                (Err(why), _) => Err(why.clone()),
            };
            if needs_log {
                replica.replay_error = result.err();
            }
        }
    }

    fn is_wanted(&self, replica: &Replica) -> bool {
        let Replica { key, partition, .. } = replica;
        let wanted = self.options.partitions;
        let is_chosen = wanted.is_empty() || wanted.iter().any(|number| replica.may_be(*number));
        // A closed partition is being filled, by a split or a restore, and has never served its records.
        let is_closed = partition.assignment().is_some_and(|assignment| !assignment.is_open);
        let is_other_keyspace = key.is_none() && partition.assignment().is_none() && partition.is_empty();
        is_chosen && !is_closed && !is_other_keyspace
    }

    /// `filling` has the ranges of the closed partitions. Until such a child of a split opens, its parent has the records.
    fn save(
        &self,
        replica: Replica,
        filling: &[Assignment],
        output: &mut impl Output,
    ) -> Result<Report, Error> {
        let number = replica.number();
        let assignment = replica.partition.assignment();
        let expected = replica.partition.expected_keys();
        let mut saved = 0;
        let mut losses = replica.partition.read(|key: Bytes, record, is_outdated| {
            let hash = placement::hash(&key);
            let is_own = assignment.is_none_or(|range| range.contains(hash))
                || filling.iter().any(|range| range.contains(hash));
            if is_own && (!is_outdated || self.options.includes_outdated) {
                output.save(&key, &record).map_err(Error::Output)?;
                saved += 1;
            }
            Ok::<(), Error>(())
        })?;
        if let Some(why) = replica.replay_error {
            let why =
                format!("the last writes are only in the log, which can't be applied completely: {why}");
            losses.unknown.push(why);
        }
        Ok(Report { partition: number, saved, expected, losses })
    }
}

/// A copy of the log, and the store that it is applied to.
struct Replay {
    wal: wal::Wal,
    store: Arc<raft::Store>,
    metrics: raft::Metrics,
    survivors: Vec<raft::Survivor>,
}

impl Replay {
    fn open(copy: &Copy<'_>, is_clean: bool) -> Result<Replay, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let original = copy.options.dir;
        let wal_dir = copy.dir.join("wal");
        copy_tree(&original.join("wal"), &wal_dir, "").map_err(|error| text(&error))?;
        for name in POSITION_FILES {
            // The store does without a missing file, or says that it can't.
            drop(fs::copy(original.join(name), copy.dir.join(name)));
        }
        let registry = prometheus::Registry::new();
        let metrics = raft::Metrics::register(&registry).map_err(|error| text(&error))?;
        let wal_metrics = wal::Metrics::register(&registry).map_err(|error| text(&error))?;
        let wal = wal::Wal::open(wal::Options::new(wal_dir), wal_metrics).map_err(|error| match error {
            wal::OpenError::Damaged { path, offset, .. } => {
                format!(
                    "wal/{} is corrupted at offset {offset}",
                    path.file_name().unwrap_or_default().display()
                )
            }
            wal::OpenError::Missing { .. } => "a segment is missing".into(),
            other => text(&other),
        })?;
        let store =
            raft::Store::open(copy.engine.clone(), copy.dir, is_clean).map_err(|error| text(&error))?;
        let survivors = raft::survivors(&store, &wal).map_err(|error| text(&error))?;
        Ok(Replay { wal, store: Arc::new(store), metrics, survivors })
    }

    /// Applies the whole log of a replica, like a recovery: any of its entries may have been acknowledged.
    async fn apply(&self, key: LogKey) -> Result<(), String> {
        let survivor = self.survivors.iter().find(|survivor| survivor.key == key).ok_or("it is empty")?;
        let store = self.store.clone();
        let log = self.wal.log(key);
        let has_lost_entries = raft::has_lost_entries(key, &store, &log);
        let machine = kv::Machine::new(store.engine().recovers_prefix());
        let applied =
            raft::become_only_voter(key, store, log, machine, &self.metrics, survivor.term + 1, Vec::new());
        // The hint is for a node that does not start.
        applied.await.map_err(|error| error.problem.replace(&format!(": {START_OVER}"), ""))?;
        if self.wal.has_doubtful_tail() {
            Err("its last batch is torn or corrupted".into())
        } else if has_lost_entries {
            Err("its end is lost".into())
        } else {
            Ok(())
        }
    }
}
