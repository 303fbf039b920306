//! An in-memory [`Backend`] and [`ControlPlane`] for tests. It can stall, fail and report problems.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use rushkv_protocol::WatchOptions;
use rushkv_protocol::token::Token;
use rushkv_protocol::write::effect::{Effect, Moment};
use tokio::sync::{Semaphore, watch};

use super::{Backend, ControlPlane};
use crate::access::{Rule, Rules};
use crate::budget::Call;
use crate::budget::fair_share::Pools;
use crate::budget::memory::Memory;
use crate::budget::work::WorkBudget;
use crate::cluster::status::ClusterInfo;
use crate::error::{Error, Reason, Result};
use crate::kv::{Keys, Outcome, Record, Txn, Write};
use crate::limits::{SCAN_MESSAGE_BYTES, SCAN_MESSAGE_RECORDS};
use crate::meta::{self, TokenIndex, User, Users};
use crate::problem::Problem;
use crate::proto::v1;
use crate::request::{
    Attempt, Consistency, Deadline, Grouping, Rest, Routed, RoutedBatch, ScanPage, ScanQuery, SnapshotId,
    WriteBatch,
};
use crate::router::watcher::Watcher;
use crate::tls::Tls;
use crate::traffic::Traffic;
use crate::transport::{KnownRevision, Leader};
use crate::types::{Epoch, NodeId, PartitionId, ReplicaId};

#[derive(Debug)]
pub(super) struct Fake {
    pub records: Mutex<BTreeMap<Bytes, Record>>,
    pub problems: Mutex<Vec<Problem>>,
    pub port_problems: OnceLock<Arc<Pools>>,
    /// If true, calls never return, not even after their deadline.
    pub stalled: AtomicBool,
    /// Whether the node can't reach the leader of the metadata group.
    pub is_isolated: AtomicBool,
    /// If set, every write fails with this error.
    pub write_error: Mutex<Option<Error>>,
    /// The leader hint in responses. `None` if this node is the leader.
    pub leader: Mutex<Option<Leader>>,
    pub epoch: watch::Sender<u64>,
    pub scans: AtomicUsize,
    /// The deadline of the last page of a scan.
    pub scan_deadline: Mutex<Option<Deadline>>,
    pub tls: Option<Arc<Tls>>,
    pub tokens: watch::Sender<Arc<TokenIndex>>,
    pub revision: AtomicUsize,
    pub traffic: Traffic,
}

impl Default for Fake {
    fn default() -> Fake {
        Fake {
            records: Mutex::default(),
            traffic: Traffic::register(&prometheus::Registry::new()).expect("the registry is empty"),
            problems: Mutex::default(),
            port_problems: OnceLock::new(),
            stalled: AtomicBool::new(false),
            is_isolated: AtomicBool::new(false),
            write_error: Mutex::default(),
            leader: Mutex::default(),
            epoch: watch::channel(1).0,
            scans: AtomicUsize::new(0),
            scan_deadline: Mutex::default(),
            tls: None,
            tokens: watch::Sender::default(),
            revision: AtomicUsize::new(0),
        }
    }
}

impl Fake {
    /// Sets the users. Each has a rule, and can have a token.
    pub fn set_users(&self, users: &[(&str, &str, Option<&Token>)]) {
        let stored = |token: &Token| meta::Token {
            hash: token.hash(),
            created_at: 0,
            expires_at: None,
            is_declared: false,
        };
        let user = |(name, rule, token): &(&str, &str, Option<&Token>)| {
            let rules = Rules(vec![Rule::parse(rule.as_bytes()).unwrap()]);
            let tokens = token.map(stored).into_iter().collect();
            (name.to_string(), Arc::new(User { name: name.to_string(), rules, tokens }))
        };
        let users = Users { revision: 1, by_name: users.iter().map(user).collect(), ..Users::default() };
        self.tokens.send_replace(Arc::new(TokenIndex::new(users)));
    }

    async fn ready(&self) {
        if self.stalled.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }

    fn apply(&self, write: &Write) -> Result<Outcome> {
        if let Some(error) = self.write_error.lock().clone() {
            return Err(error);
        }
        let mut records = self.records.lock();
        let at = Moment {
            revision: self.revision.fetch_add(1, Ordering::Relaxed) as u64 + 1,
            ..Moment::default()
        };
        let (outcome, effect) = write.clone().apply(records.get(&write.key), at, 0)?;
        match effect {
            Effect::Store(record) => drop(records.insert(write.key.clone(), record)),
            Effect::Remove => drop(records.remove(&write.key)),
            Effect::Nothing => {}
        }
        Ok(outcome)
    }
}

impl Backend for Fake {
    async fn write(&self, write: Write, attempt: Option<Attempt>, _: &Call) -> Routed<Outcome> {
        // A leader rejects this before it would wait for its disk.
        if self.stalled.load(Ordering::Relaxed) && attempt.is_some_and(|attempt| attempt.known_revision == 0)
        {
            let known = KnownRevision { revision: 1, first_hash: 0, last_hash: u64::MAX };
            let error = known.write(Error::new(Reason::RequestForgotten, "the revision is too old"));
            return Routed { result: Err(error), leader: None };
        }
        self.ready().await;
        Routed { result: self.apply(&write), leader: self.leader.lock().clone() }
    }

    async fn write_batch(&self, batch: WriteBatch, _: &Call) -> RoutedBatch<Outcome> {
        self.ready().await;
        let results = batch.ops.iter().map(|op| self.apply(op)).collect();
        RoutedBatch { results, leader: self.leader.lock().clone() }
    }

    async fn get(&self, key: Bytes, _consistency: Consistency, _: &Call) -> Routed<Option<Record>> {
        self.ready().await;
        let result = Ok(self.records.lock().get(&key).cloned());
        Routed { result, leader: self.leader.lock().clone() }
    }

    async fn get_batch(
        &self,
        keys: Vec<Bytes>,
        _consistency: Consistency,
        _: &Call,
    ) -> RoutedBatch<Option<Record>> {
        self.ready().await;
        let records = self.records.lock();
        let results = keys.iter().map(|key| Ok(records.get(key).cloned())).collect();
        RoutedBatch { results, leader: self.leader.lock().clone() }
    }

    async fn scan(&self, query: ScanQuery, call: &Call) -> Result<ScanPage> {
        self.ready().await;
        self.scans.fetch_add(1, Ordering::Relaxed);
        *self.scan_deadline.lock() = Some(call.deadline);
        let records = self.records.lock();
        let start = query.start.map_or(Bound::Unbounded, Bound::Included);
        let end = query.end.map_or(Bound::Unbounded, Bound::Excluded);
        let range = records.range((start, end));
        let mut range: Box<dyn Iterator<Item = (&Bytes, &Record)>> =
            if query.reverse { Box::new(range.rev()) } else { Box::new(range) };
        let mut page = ScanPage { records: Vec::new(), rest: Rest::None };
        let mut bytes = 0;
        for (key, record) in &mut range {
            if page.records.len() == query.limit.min(SCAN_MESSAGE_RECORDS) || bytes > SCAN_MESSAGE_BYTES {
                page.rest = Rest::AfterLastRecord;
                break;
            }
            bytes += key.len() + record.value.len();
            page.records.push((key.clone(), record.clone()));
        }
        Ok(page)
    }

    async fn txn(&self, txn: Txn, _: Option<Attempt>, _: &Call) -> Routed<v1::TxnResponse> {
        self.ready().await;
        let at = Moment {
            revision: self.revision.fetch_add(1, Ordering::Relaxed) as u64 + 1,
            ..Moment::default()
        };
        txn.evaluate(&mut *self.records.lock(), at, |_, _| Ok(())).map(|(response, _)| response).into()
    }

    /// Counts, deletions of ranges and snapshots are tested with real nodes.
    async fn count(
        &self,
        _: &crate::kv::Keys,
        _: Option<Grouping>,
        _: &[u8],
        _: &Call,
    ) -> Result<(v1::CountResponse, u64)> {
        Ok(Default::default())
    }

    async fn delete_range(
        &self,
        _: &crate::kv::Keys,
        _: &[u8],
        _: &Call,
    ) -> Result<(v1::DeleteRangeResponse, u64)> {
        Ok(Default::default())
    }

    async fn open_snapshot(&self, _: crate::kv::txn::snapshot::Scope, _: &Call) -> Result<SnapshotId> {
        Ok(SnapshotId { number: 1, nodes: [crate::types::NodeId(1)].into() })
    }

    async fn close_snapshot(&self, _: &SnapshotId, _: &Call) {}

    async fn get_in_snapshot(&self, _: &SnapshotId, _: &[Bytes], _: &Call) -> Result<Vec<Option<Record>>> {
        Err(crate::replicas::snapshots::expired("this node has no pins"))
    }

    /// Watches are tested with real nodes.
    fn watch(&self, _: &Keys, _: WatchOptions, _: Arc<Semaphore>, _: Call) -> Result<Watcher> {
        Err(Error::new(Reason::Unavailable, "this node has no feed"))
    }

    fn belongs_to_cluster(&self, id: &str) -> bool {
        id == "c1"
    }

    fn served_cluster(&self) -> Result<String> {
        Ok("c1".into())
    }

    fn local_revisions(&self) -> Vec<(u64, u64)> {
        Vec::new()
    }

    fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    fn work_budget(&self) -> Arc<WorkBudget> {
        WorkBudget::new(Memory::default().work_bytes)
    }
}

impl ControlPlane for Fake {
    fn name(&self) -> &str {
        "node1"
    }

    fn unready(&self) -> Vec<Problem> {
        self.problems.lock().clone()
    }

    async fn probe(&self) -> Result<()> {
        self.ready().await;
        Ok(())
    }

    fn report_problems_of_port(&self, problems: Arc<Pools>) {
        self.port_problems.set(problems).unwrap();
    }

    fn tls(&self) -> Option<Arc<Tls>> {
        self.tls.clone()
    }

    fn tokens(&self) -> watch::Receiver<Arc<TokenIndex>> {
        self.tokens.subscribe()
    }

    fn knows_all_tokens(&self) -> bool {
        !self.is_isolated.load(Ordering::Relaxed)
    }

    fn ancestors(&self) -> Vec<String> {
        Vec::new()
    }

    fn member_addresses(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    async fn cluster_info(&self) -> Result<ClusterInfo> {
        self.ready().await;
        let mut info = cluster_info();
        info.summary.epoch = *self.epoch.borrow();
        info.summary.problems =
            self.unready().into_iter().map(|problem| problem.report(&["node1"], 1)).collect();
        Ok(info)
    }

    fn locate(&self, key: &[u8]) -> Result<(u64, PartitionId)> {
        if key == b"nowhere" {
            return Err(Error::new(Reason::Unavailable, "no routing table yet"));
        }
        Ok((7, PartitionId(0)))
    }

    async fn topology_changed(&self, seen: Epoch) {
        let mut epoch = self.epoch.subscribe();
        let _ = epoch.wait_for(|epoch| *epoch > seen.0).await;
    }

    async fn join(
        &self,
        address: &str,
        name: Option<&str>,
        _by: &meta::Actor,
        _deadline: Deadline,
    ) -> Result<v1::JoinResponse> {
        match (address, name) {
            ("localhost:8080" | "[::1]:8080", name) => {
                Ok(v1::JoinResponse { node: name.unwrap_or("node1").to_string(), is_member: true })
            }
            (address, _) => Err(Error::new(Reason::Unavailable, format!("no node responds at {address}"))),
        }
    }

    async fn leave(&self, name: &str, _by: &meta::Actor, _deadline: Deadline) -> Result<()> {
        match name {
            "node1" => Err(Error::new(Reason::ClusterRefused, "the last member can't leave")),
            name => Err(Error::new(Reason::NotFound, format!("the cluster has no node {name:?}"))),
        }
    }
}

/// Describes a cluster of one node.
pub(super) fn cluster_info() -> ClusterInfo {
    let node = v1::Node {
        bootstraps_alone: false,
        bytes_percent: Default::default(),
        calls_percent: Default::default(),
        busy_percent: Default::default(),
        calls: None,
        name: "node1".into(),
        number: 1,
        address: "localhost:8080".into(),
        zone: String::new(),
        weight: 1,
        is_group0_leader: true,
        program_version: "0.0.0".into(),
        engine: "memory".into(),
        started_at_unix_ms: 1,
        disk_free_bytes: 2,
        disk_total_bytes: 3,
        disk_reserve_bytes: 1,
        replica_count: 2,
        leader_count: 2,
        engine_disk_bytes: 4,
        wal_bytes: 5,
        state: v1::NodeState::Active.into(),
        is_reachable: true,
        group0_role: v1::ReplicaRole::Leader.into(),
        security: None,
        is_unoptimised: false,
    };
    let id = ReplicaId::new(NodeId(1), 1).0;
    let partition = v1::Partition {
        id: 0,
        first_hash: 0,
        calls_per_second: Default::default(),
        last_hash: u64::MAX,
        replicas: vec![v1::Replica {
            id,
            node: "node1".into(),
            role: v1::ReplicaRole::Leader.into(),
            match_index: 9,
            silent_ms: None,
        }],
        leader: "node1".into(),
        term: 1,
        commit_index: 9,
        applied_index: 9,
        revision: 9,
        key_count: 0,
        data_bytes: 0,
        is_degraded: false,
        is_joint: false,
    };
    let summary = v1::InfoResponse {
        cluster_id: "c1".into(),
        cluster_name: "rushkv".into(),
        cluster_version: 1,
        epoch: 1,
        leader: "node1".into(),
        node_count: 1,
        partition_count: 1,
        partitions_with_leader: 1,
        replicas: 1,
        answered_by: Some(node.clone()),
        ..v1::InfoResponse::default()
    };
    ClusterInfo { summary, nodes: vec![node], partitions: vec![partition] }
}
