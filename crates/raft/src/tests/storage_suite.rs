//! Runs openraft's storage suite on RushKV's log and state machine, and tests restarts of groups with a single replica.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use openraft::StorageError;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use rushkv_base::codec::Malformed;
use rushkv_base::types::{GroupId, LogKey, ReplicaId};
use rushkv_storage::wal;
use rushkv_storage::{self as storage, Kind};
use tempfile::TempDir;
use tokio::time::Instant;

use crate::log::storage::LogStore;
use crate::state::machine::AnyMachine;
use crate::state::snapshot::{RaftSnapshot, SnapshotBuilder, SnapshotData};
use crate::state::state_machine::StateMachine;
pub(crate) use crate::testing::{OpenDisk, open};
use crate::types::{RaftLogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::*;

/// A state machine that appends every command to one record. This reveals commands that are applied twice or out of
/// order.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    revision: u64,
}

const RECORD: &[u8] = b"journal";

/// Prefix of commands that get a record of their own instead of being added to the journal.
pub(crate) const BULK: &[u8] = b"#";

/// Prefix of commands that fail with an engine error other than corruption.
const FAULTY: &[u8] = b"!";

/// A command that contains this marker makes later snapshots fail verification, as if a newer version had written them.
pub(super) const NEWER: &str = "%";

/// Prefix of commands that take a while to apply. [`SLOW_BEGUN`] is set when one of them starts.
pub(crate) const SLOW: &[u8] = b"~";
pub(crate) static SLOW_BEGUN: AtomicBool = AtomicBool::new(false);

impl Machine for Journal {
    fn load(&mut self, keyspace: &Keyspace, _replay: bool) -> Result<u64, StateError> {
        self.revision = revision(&keyspace.get(RECORD)?);
        let view = keyspace.view()?;
        let bulk = storage::prefix_range(b"bulk ");
        if let Some(last) = view.scan(bulk, storage::Order::Descending).next() {
            let key = String::from_utf8_lossy(&last?.0).into_owned();
            self.revision = self.revision.max(key["bulk ".len()..].parse().unwrap());
        }
        Ok(self.revision)
    }

    fn verify(keyspace: &Keyspace) -> Result<(), StateError> {
        match content(keyspace).contains(NEWER) {
            true => Err(StateError::Unsupported(Malformed::new("journal", "unknown kind"))),
            false => Ok(()),
        }
    }

    fn apply(&mut self, index: u64, command: Bytes, batch: &mut ApplyBatch<'_>) -> Result<Bytes, StateError> {
        if index <= self.revision {
            return Ok(Bytes::new());
        }
        self.revision = index;
        if command.starts_with(FAULTY) {
            std::thread::sleep(Duration::from_millis(100));
            return Err(storage::Error::Refused("simulated disk failure".into()).into());
        }
        if command.starts_with(SLOW) {
            SLOW_BEGUN.store(true, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(300));
        }
        if command.starts_with(BULK) {
            batch.put(batch.key([format!("bulk {index:020}").as_bytes()]), command);
            return Ok(Bytes::new());
        }
        let mut record = index.to_le_bytes().to_vec();
        if let Some(old) = batch.get(&batch.key([RECORD]))? {
            record.extend_from_slice(&old[8..]);
        }
        record.extend_from_slice(&command);
        batch.put(batch.key([RECORD]), record.into());
        Ok(command)
    }

    fn finish(&mut self, _batch: &mut ApplyBatch<'_>) -> Result<(), StateError> {
        Ok(())
    }

    fn published(&mut self, _index: u64) {}

    fn checkpointed(&mut self, _index: u64) {}
}

fn revision(record: &Option<Bytes>) -> u64 {
    record.as_ref().and_then(|record| record.first_chunk()).map_or(0, |index| u64::from_le_bytes(*index))
}

fn key() -> LogKey {
    LogKey { group: GroupId(1), replica: ReplicaId(0) }
}

struct Stores(Kind);

type Guard = (wal::Wal, TempDir);

impl StoreBuilder<TypeConfig, LogStore, WithoutLog, Guard> for Stores {
    async fn build(&self) -> Result<(Guard, LogStore, WithoutLog), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let disk = open(dir.path(), self.0, true);
        let log_store = LogStore::new(disk.wal.log(key()));
        log_store.durability().assume_all_durable();
        let metrics = Metrics::register(&prometheus::Registry::new()).unwrap();
        let machine = AnyMachine::new(Journal { revision: 0 });
        let machine = StateMachine::open(key(), disk.store, machine, log_store.clone(), metrics);
        Ok(((disk.wal, dir), log_store, WithoutLog(machine.unwrap())))
    }
}

/// The suite applies entries that it never appended to the log. So the state machine must neither read them from there nor
/// wait until they are durable. All tests that start a group cover both.
struct WithoutLog(StateMachine);

impl RaftStateMachine<TypeConfig> for WithoutLog {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        self.0.apply_all(entries).await
    }

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, StoredMembership)> {
        self.0.applied_state().await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.0.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        self.0.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        self.0.get_current_snapshot().await
    }
}

#[tokio::test]
async fn openraft_storage_suite_on_memory() {
    Suite::test_all(Stores(Kind::Memory)).await.unwrap();
}

pub(crate) async fn group(disk: &OpenDisk) -> Group {
    let metrics = Metrics::register(&prometheus::Registry::new()).unwrap();
    let machine = Journal { revision: 0 };
    let log = disk.wal.log(key());
    let peers = Arc::new(NoPeers);
    let group = Group::open(key(), disk.store.clone(), log, machine, &metrics, peers).await.unwrap();
    if !group.is_initialized().await.unwrap() {
        group.initialize(&[key().replica]).await.unwrap();
    }
    group.elect_if_alone().await;
    group
}

pub(crate) fn soon() -> Instant {
    Instant::now() + Duration::from_secs(30)
}

pub(crate) async fn propose(group: &Group, command: &'static str) {
    loop {
        match group.propose(Bytes::from_static(command.as_bytes()), soon()).await {
            Ok(answer) => return assert_eq!(answer, command),
            Err(ProposeError::NotLeader { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
            Err(error) => panic!("{error}"),
        }
    }
}

pub(crate) async fn journal(group: &Group) -> String {
    let keyspace = loop {
        match group.read(soon()).await {
            Ok(keyspace) => break keyspace,
            Err(ReadError::NotLeader { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
            Err(error) => panic!("{error}"),
        }
    };
    content(&keyspace)
}

/// Returns all applied commands, in order.
pub(crate) fn content(keyspace: &Keyspace) -> String {
    let record = keyspace.get(RECORD).unwrap().unwrap_or_default();
    String::from_utf8(record.get(8..).unwrap_or_default().to_vec()).unwrap()
}

/// Repeatedly writes commands, stops without closing the engine, and restarts. The checkpoints are at different points
/// in each round.
async fn restart(kind: Kind) {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..4 {
        let disk = open(dir.path(), kind, false);
        let group = group(&disk).await;
        assert_eq!(journal(&group).await, "abc".repeat(round));
        propose(&group, "a").await;
        if round % 2 == 1 {
            disk.store.checkpoint().unwrap();
        }
        propose(&group, "b").await;
        if round >= 2 {
            let reached = disk.store.checkpoint().unwrap();
            group.checkpointed(reached[&key()].unwrap(), false, u64::MAX).await.unwrap();
        }
        propose(&group, "c").await;
        assert_eq!(journal(&group).await, "abc".repeat(round + 1));
        group.shutdown().await;
        drop(group);
        if kind == Kind::Fjall {
            // Close the engine anyway, because fjall otherwise keeps its directory locked within this process.
            disk.store.engine().close().unwrap();
        }
        disk.wal.close().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_or_applied_twice_over_restarts_on_fjall() {
    restart(Kind::Fjall).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_or_applied_twice_over_restarts_on_sled() {
    restart(Kind::Sled).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_purges_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let disk = open(dir.path(), Kind::Fjall, true);
    let group = group(&disk).await;
    for _ in 0..10 {
        propose(&group, "x").await;
    }
    let reached = disk.store.checkpoint().unwrap()[&key()].unwrap();
    propose(&group, "y").await;
    group.checkpointed(reached, false, u64::MAX).await.unwrap();
    let log = disk.wal.log(key());
    let deadline = soon();
    while log.purged() != Some(reached) {
        assert!(Instant::now() < deadline, "purged {:?}, not {reached}", log.purged());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(log.last().unwrap().index, reached.index + 1, "entries after the checkpoint remain");
    assert_eq!(journal(&group).await, "xxxxxxxxxxy");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_whose_deadline_has_passed_is_not_proposed() {
    let dir = tempfile::tempdir().unwrap();
    let disk = open(dir.path(), Kind::Memory, true);
    let group = group(&disk).await;
    propose(&group, "a").await;
    let late = group.propose(Bytes::from_static(b"b"), Instant::now() - Duration::from_millis(1)).await;
    // Either the caller or the queue may have noticed the deadline first. In both cases, nothing was proposed.
    assert!(matches!(late, Err(ProposeError::DeadlineBefore | ProposeError::Unknown(_))), "{late:?}");
    assert_eq!(journal(&group).await, "a");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_group_rejects_requests() {
    let dir = tempfile::tempdir().unwrap();
    let disk = open(dir.path(), Kind::Memory, true);
    let group = group(&disk).await;
    propose(&group, "a").await;
    group.shutdown().await;
    let after = group.propose(Bytes::from_static(b"b"), soon()).await;
    assert!(matches!(after, Err(ProposeError::Unknown(_))), "{after:?}");
    assert!(group.read(soon()).await.is_err());
    tokio::time::timeout(Duration::from_secs(10), group.stopped()).await.unwrap();
}

/// openraft's core can notice that its state machine task has ended before it learns why. To provoke this, the test
/// blocks the core while the task ends, and then sends the core a command for the task.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_group_reports_why_its_engine_has_failed() {
    let dir = tempfile::tempdir().unwrap();
    let disk = open(dir.path(), Kind::Memory, true);
    let group = group(&disk).await;
    propose(&group, "a").await;
    let faulty = group.propose(Bytes::from_static(FAULTY), soon());
    let still = async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        group.raft.with_raft_state(|_| std::thread::sleep(Duration::from_millis(200))).await
    };
    let command = async {
        tokio::time::sleep(Duration::from_millis(40)).await;
        group.raft.trigger().snapshot().await
    };
    let (faulty, _, _) = tokio::join!(faulty, still, command);
    assert!(matches!(faulty, Err(ProposeError::Unknown(_))), "{faulty:?}");
    let why = tokio::time::timeout(Duration::from_secs(10), group.stopped()).await.unwrap();
    assert!(why.ends_with("simulated disk failure"), "{why}");
    let why = group.probe().await.unwrap_err().to_string();
    assert!(why.ends_with("simulated disk failure"), "{why}");
    assert_eq!(group.condition().stop_reason(), None, "the replica is not quarantined");
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn openraft_storage_suite_on_fjall() {
        Suite::test_all(Stores(Kind::Fjall)).await.unwrap();
    }

    #[tokio::test]
    async fn openraft_storage_suite_on_sled() {
        Suite::test_all(Stores(Kind::Sled)).await.unwrap();
    }
}
