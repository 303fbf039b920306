//! Test helpers for other crates. They run state machines without a log, and decode messages between replicas.

#![allow(clippy::unwrap_used)] // a panic fails the test

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use rushkv_base::types::{GroupId, LogId, LogKey, ReplicaId};
use rushkv_storage::wal;
use rushkv_storage::{self as storage, Batch, Engine, Kind, Order};

use super::codec::{decode_vote, encode_entry};
use super::group::{Group, OpenError};
use super::types::log_id;
use super::{Metrics, NoPeers, Role, Status, Store};
use crate::log::retention::Retention;
use crate::network::message::{Request, decode_vote_answer};
use crate::state::keyspace::{Keyspace, KeyspaceId};
use crate::state::machine::{ApplyBatch, Machine};

/// The contents of an append or a heartbeat. Only leaders send these messages.
#[derive(Debug)]
pub struct LeaderMessage {
    pub term: u64,
    /// The log id of the entry before the first one in the message.
    pub previous: Option<LogId>,
    pub entries: Vec<(LogId, Bytes)>,
}

/// Decodes an append or a heartbeat. Returns `None` for all other messages.
pub fn claim(from: ReplicaId, message: Bytes) -> Option<LeaderMessage> {
    let Ok(Request::Append(append)) = Request::decode(from, message) else { return None };
    let entries = append.entries.into_iter().map(encode_entry).map(|entry| (entry.id, entry.payload));
    let previous = append.prev_log_id.as_ref().map(log_id);
    Some(LeaderMessage { term: append.vote.leader_id.term, previous, entries: entries.collect() })
}

/// Returns the term in which a replica granted its vote to the candidate `from`. Returns `None` if the replica did not
/// grant its vote, or if `request` is not a vote request.
pub fn granted(from: ReplicaId, request: Bytes, answer: Bytes) -> Option<u64> {
    let Ok(Request::Vote(vote)) = Request::decode(from, request) else { return None };
    let answer = decode_vote_answer(answer).ok()?;
    answer.vote_granted.then_some(vote.vote.leader_id.term)
}

/// Returns the term of the vote that is stored in a log, or 0 if there is no vote.
pub fn voted_term(log: &wal::Log) -> u64 {
    let vote = log.vote().map(|vote| decode_vote(vote).expect("the log contains a valid vote"));
    vote.map_or(0, |vote| vote.leader_id.term)
}

/// Sets how much of a group's log is kept after a checkpoint: at least `tail_bytes`, up to `lag_bytes` for followers
/// that lag behind, and up to `snapshot_bytes` for followers that are receiving a snapshot.
pub fn retain(group: &Group, tail_bytes: u64, lag_bytes: u64, snapshot_bytes: u64) {
    group.set_retention(Retention { tail_bytes, lag_bytes, snapshot_bytes });
}

/// Returns whether the log has all entries that the engine has applied. Otherwise, a node refuses to start.
pub fn has_applied_entries(store: &Store, wal: &wal::Wal) -> bool {
    store.unopened().into_iter().all(|key| {
        let replica = store.replica(key).unwrap();
        replica.claimed.max(replica.applied).is_none_or(|id| wal.log(key).id_at(id.index) == Some(id))
    })
}

/// Returns a batch that is never written to the engine.
pub fn batch(keyspace: &Keyspace) -> ApplyBatch<'_> {
    ApplyBatch::new(keyspace)
}

/// A keyspace in a temporary engine, for testing state machines.
#[derive(Debug)]
pub struct Bench {
    engine: Arc<dyn Engine>,
    keyspace: Keyspace,
    /// The partition time of the next commands.
    pub time: Option<u64>,
    _dir: tempfile::TempDir,
}

impl Bench {
    pub fn new(kind: Kind) -> Bench {
        let dir = tempfile::tempdir().unwrap();
        let engine = storage::open(kind, &dir.path().join("engine"), &storage::Options::default()).unwrap();
        let keyspace = Keyspace::new(engine.clone(), KeyspaceId(0));
        Bench { engine, keyspace, time: None, _dir: dir }
    }

    /// Creates a keyspace that contains the records in `content`.
    pub fn with(kind: Kind, content: &BTreeMap<Bytes, Bytes>) -> Bench {
        let bench = Bench::new(kind);
        let mut batch = Batch::default();
        for (key, value) in content {
            batch.put(bench.keyspace.key(key), value.clone());
        }
        bench.engine.apply(batch).unwrap();
        bench
    }

    pub fn keyspace(&self) -> Keyspace {
        self.keyspace.clone()
    }

    pub fn load(&self, machine: &mut impl Machine, replay: bool) {
        machine.load(&self.keyspace, replay).unwrap();
    }

    /// Applies a single command as a separate batch.
    pub fn apply(&mut self, machine: &mut impl Machine, index: u64, command: Bytes) -> Bytes {
        let mut batch = ApplyBatch::new(&self.keyspace);
        batch.set_time(self.time);
        let answer = machine.apply(index, command, &mut batch).unwrap();
        machine.finish(&mut batch).unwrap();
        self.engine.apply(batch.take_batch()).unwrap();
        machine.published(index);
        answer
    }

    /// Notifies `machine` of a checkpoint up to `index` and applies the resulting deletions.
    pub fn checkpoint(&mut self, machine: &mut impl Machine, index: u64) {
        machine.checkpointed(index);
        let mut batch = ApplyBatch::new(&self.keyspace);
        machine.drop_checkpointed(&mut batch).unwrap();
        self.engine.apply(batch.take_batch()).unwrap();
    }

    /// Returns all records in the keyspace.
    pub fn raw(&self) -> BTreeMap<Bytes, Bytes> {
        let view = self.keyspace.view().unwrap();
        view.scan((Bound::Unbounded, Bound::Unbounded), Order::Ascending).map(Result::unwrap).collect()
    }
}

/// A node's open log and store.
pub(crate) struct OpenDisk {
    pub wal: wal::Wal,
    pub store: Arc<Store>,
}

pub(crate) fn open(dir: &Path, kind: Kind, clean: bool) -> OpenDisk {
    let registry = prometheus::Registry::new();
    let options = wal::Options { segment_bytes: 1 << 20, ..wal::Options::new(dir.join("wal")) };
    let wal = wal::Wal::open(options, wal::Metrics::register(&registry).unwrap()).unwrap();
    let engine = storage::open(kind, &dir.join("engine"), &storage::Options::default()).unwrap();
    OpenDisk { wal, store: Arc::new(Store::open(engine, dir, clean).unwrap()) }
}

/// A stored replica, for testing how a node opens it.
#[derive(Debug)]
pub struct StoredReplica {
    key: LogKey,
    store: Arc<Store>,
    wal: wal::Wal,
    _dir: tempfile::TempDir,
}

impl StoredReplica {
    /// Creates a replica whose log is empty and whose keyspace contains the records in `content`.
    pub fn new(content: &BTreeMap<Bytes, Bytes>) -> StoredReplica {
        let dir = tempfile::tempdir().unwrap();
        let OpenDisk { wal, store } = open(dir.path(), Kind::Memory, true);
        let key = LogKey { group: GroupId(1), replica: ReplicaId(1) };
        let keyspace = store.replica(key).unwrap().keyspace;
        let mut batch = Batch::default();
        for (key, value) in content {
            batch.put(keyspace.key(key), value.clone());
        }
        store.engine().apply(batch).unwrap();
        StoredReplica { key, store, wal, _dir: dir }
    }

    pub async fn open(&self, machine: impl Machine) -> Result<Group, OpenError> {
        let metrics = Metrics::register(&prometheus::Registry::new()).unwrap();
        let log = self.wal.log(self.key);
        Group::open(self.key, self.store.clone(), log, machine, &metrics, Arc::new(NoPeers)).await
    }

    pub fn is_quarantined(&self) -> bool {
        self.store.has_damage().unwrap()
    }
}

/// Returns the status of a leader in term 1 that has no other replicas, and has committed nothing.
pub fn leader_status(leader: ReplicaId) -> Status {
    Status {
        role: Role::Leader,
        leader: Some(leader),
        leader_silence: None,
        term: 1,
        last_index: 0,
        committed: None,
        applied: None,
        purged: None,
        membership: None,
        joint: false,
        membership_committed: true,
        voters: vec![leader],
        next_voters: Vec::new(),
        learners: Vec::new(),
        matched: Vec::new(),
        answered: Vec::new(),
        quorum_acked: None,
        unconfirmed: Some(std::time::Duration::ZERO),
    }
}
