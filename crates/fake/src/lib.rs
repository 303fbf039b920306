//! Test servers for the client and the command-line tools: an in-memory server that fails on request, and sockets that
//! do not speak gRPC at all.

#![allow(clippy::unwrap_used, missing_debug_implementations)]

mod bugs;
mod encoded;
mod requests;
mod server;
mod sockets;
mod tls;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

pub use bugs::Bug;
use bugs::BugState;
use bytes::Bytes;
pub use encoded::Encoded;
use parking_lot::Mutex;
use requests::Requests;
use rushkv_protocol::error::to_status;
use rushkv_protocol::proto::v1;
use rushkv_protocol::rpc::Leader;
use rushkv_protocol::types::{Epoch, PartitionId};
use rushkv_protocol::write::effect::{Effect, Moment, Record};
use rushkv_protocol::write::{Outcome, Write};
pub use sockets::{closing_after, forward_from_unix, refusing, unconnectable};
pub use tls::{authority, forward_from_tls, forward_with_certificate};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::service::InterceptorLayer;
use tonic::{Request, Response, Status};

/// A status with this message breaks the pipeline instead of being sent to the client.
const BREAK: &str = "break";

/// The id of the cluster that all these servers belong to.
pub const CLUSTER_ID: &str = "00c0ffee00c0ffee";

/// How the server handles a call.
pub enum Act {
    /// Execute the call.
    Work,
    /// Return the status without executing the call.
    Fail(Status),
    /// Execute the call, but return the status.
    ExecuteThenFail(Status),
    /// Return success, but discard the changes.
    Lose,
    /// Execute the call, and add a leader hint with this address to the response.
    HintLeader(String),
    /// Never respond.
    Hang,
    /// Wait at the barrier, and then execute the call.
    Meet(Arc<tokio::sync::Barrier>),
    /// Break the pipeline that the call arrived on.
    Break,
}

/// Decides how to handle a call, given its name and its number among all calls.
pub type Plan = Box<dyn Fn(&'static str, usize) -> Act + Send + Sync>;

/// An in-memory server. It stops when it is dropped.
pub struct Fake {
    pub state: Arc<State>,
    pub address: String,
    task: JoinHandle<()>,
}

/// The data and the settings of a [`Fake`].
pub struct State {
    own: Weak<State>,
    plan: Plan,
    /// Whether the server supports pipelines, as current versions do.
    pub has_pipelines: AtomicBool,
    /// Whether the node reports that it was removed from the cluster.
    pub is_removed: AtomicBool,
    /// The cluster that the node claims to serve, if it is not [`CLUSTER_ID`].
    pub other_cluster: Mutex<Option<String>>,
    /// Whether every operation of a batch fails temporarily, as on a node that is disconnected from the others.
    pub is_disconnected: AtomicBool,
    /// The server closes a pipeline before it reads the request with this id.
    pub closed_before: AtomicU64,
    pub records: Mutex<BTreeMap<Bytes, v1::Record>>,
    calls: Mutex<Vec<&'static str>>,
    /// The distinct `authorization` headers received. A missing header is recorded as an empty string.
    pub authorizations: Mutex<BTreeSet<String>>,
    /// Recognizes repeated writes, if this is enabled.
    pub requests: Requests,
    /// The last assigned revision.
    revision: AtomicU64,
    bug_state: Mutex<BugState>,
    /// The first message of `WatchTopology`. If `None`, the server does not support the call.
    pub topology: Mutex<Option<v1::Topology>>,
    /// The nodes of the cluster. Each partition has replicas on up to three of them.
    nodes: Mutex<Vec<v1::Node>>,
    users: Mutex<Vec<v1::User>>,
    /// The values of the settings that can change.
    settings: Mutex<BTreeMap<String, String>>,
    /// The response to `ListMoves`. Each call to `ApplyPlan` adds a move.
    pub moves: Mutex<v1::ListMovesResponse>,
    /// The nodes that responses list as not having applied a user change yet.
    pub outdated_nodes: Mutex<Vec<String>>,
    /// The URL in the responses to `Info` and to calls that change users.
    pub cluster_url: Mutex<String>,
    /// The number of records in each message of a scan.
    page_records: usize,
    /// The number of keys that fit into a response to `BatchGet`.
    batch_get_keys: usize,
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Fake {
    /// Starts a server that executes all calls.
    pub async fn start() -> Fake {
        Fake::with(Box::new(|_, _| Act::Work)).await
    }

    /// Starts a server that handles calls according to a plan.
    pub async fn with(plan: Plan) -> Fake {
        Fake::listen(plan, "127.0.0.1:0").await
    }

    /// Starts a server with a bug.
    pub async fn with_bug(bug: Bug) -> Fake {
        let fake = Fake::start().await;
        *fake.state.bug_state.lock() = BugState::new(bug);
        fake
    }

    /// Starts a server that listens on this address.
    pub async fn start_at(address: &str) -> Fake {
        Fake::listen(Box::new(|_, _| Act::Work), address).await
    }

    async fn listen(plan: Plan, address: &str) -> Fake {
        let state = Arc::new_cyclic(|own| State {
            own: own.clone(),
            plan,
            has_pipelines: AtomicBool::new(false),
            other_cluster: Mutex::default(),
            is_removed: AtomicBool::new(false),
            is_disconnected: AtomicBool::new(false),
            closed_before: AtomicU64::new(u64::MAX),
            records: Mutex::new(BTreeMap::new()),
            requests: Requests::default(),
            revision: AtomicU64::new(0),
            bug_state: Mutex::default(),
            calls: Mutex::new(Vec::new()),
            authorizations: Mutex::default(),
            topology: Mutex::default(),
            nodes: Mutex::new(vec![State::node()]),
            users: Mutex::default(),
            settings: Mutex::new([("replicas".into(), "3".into())].into()),
            moves: Mutex::default(),
            outdated_nodes: Mutex::default(),
            cluster_url: Mutex::default(),
            page_records: 3,
            batch_get_keys: 2,
        });
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let seen = state.clone();
        let record = move |request: Request<()>| {
            let header = request.metadata().get("authorization").map(|header| header.to_str().unwrap());
            seen.authorizations.lock().insert(header.unwrap_or_default().to_string());
            Ok::<_, Status>(request)
        };
        let router = tonic::transport::Server::builder()
            .layer(InterceptorLayer::new(record))
            .add_service(v1::kv_server::KvServer::from_arc(state.clone()))
            .add_service(v1::cluster_server::ClusterServer::from_arc(state.clone()))
            .add_service(v1::maintenance_server::MaintenanceServer::from_arc(state.clone()))
            .add_service(v1::users_server::UsersServer::from_arc(state.clone()));
        let task = tokio::spawn(async move {
            router.serve_with_incoming(TcpListenerStream::new(listener)).await.unwrap();
        });
        Fake { state, address, task }
    }

    /// Sets the routing table. Each leader gets one partition, in the given order, and all partitions have the same
    /// size.
    pub fn set_topology(&self, epoch: u64, leaders: &[&str]) {
        let (mut nodes, mut partitions) = (Vec::new(), Vec::new());
        // The ranges must consist of whole slots.
        let start = |number: usize| ((16384 * number / leaders.len()) as u64) << 50;
        for (number, leader) in leaders.iter().enumerate() {
            let id = u32::try_from(number).unwrap();
            let name = format!("leader{id}");
            let (first_hash, last_hash) = (start(number), start(number + 1).wrapping_sub(1));
            nodes.push(v1::Node { name: name.clone(), address: leader.to_string(), ..v1::Node::default() });
            partitions.push(v1::Partition {
                id,
                first_hash,
                last_hash,
                leader: name,
                revision: 1,
                ..v1::Partition::default()
            });
        }
        let cluster_id = CLUSTER_ID.into();
        let topology = v1::Topology { epoch, nodes, partitions, cluster_id, cluster_version: 2 };
        *self.state.topology.lock() = Some(topology);
    }

    /// Sets the number of nodes in the cluster. Their names are `node1`, `node2`, and so on.
    pub fn set_node_count(&self, count: u32) {
        let node =
            |number: u32| v1::Node { name: format!("node{number}"), number: number.into(), ..State::node() };
        *self.state.nodes.lock() = (1..=count).map(node).collect();
    }

    /// Sets how a node protects its connections.
    pub fn set_security(&self, node: &str, security: v1::NodeSecurity) {
        let mut nodes = self.state.nodes.lock();
        nodes.iter_mut().find(|one| one.name == node).unwrap().security = Some(security);
    }

    /// Returns how often `call` was received.
    pub fn count(&self, call: &str) -> usize {
        self.calls().iter().filter(|one| **one == call).count()
    }

    /// Returns the names of all received calls.
    pub fn calls(&self) -> Vec<&'static str> {
        self.state.calls.lock().clone()
    }

    /// Writes a key directly, without a request.
    pub fn put(&self, key: &str, value: &str) {
        self.state.write(Write::put(key.to_string(), value.to_string())).unwrap();
    }
}

impl State {
    /// Handles a call according to the plan. `work` executes the call.
    async fn act<R>(
        &self,
        call: &'static str,
        work: impl FnOnce(&State) -> Result<R, Status>,
    ) -> Result<Response<R>, Status> {
        let number = {
            let mut calls = self.calls.lock();
            calls.push(call);
            calls.len() - 1
        };
        match (self.plan)(call, number) {
            Act::Work => Ok(Response::new(work(self)?)),
            Act::HintLeader(address) => {
                let leader = Leader {
                    cluster_id: CLUSTER_ID.into(),
                    epoch: Epoch(4),
                    partition: PartitionId(0),
                    address,
                };
                let mut answer = work(self).map(Response::new);
                leader.write(match &mut answer {
                    Ok(response) => response.metadata_mut(),
                    Err(status) => status.metadata_mut(),
                });
                answer
            }
            Act::Fail(status) => Err(status),
            Act::ExecuteThenFail(status) => {
                work(self)?;
                Err(status)
            }
            Act::Lose => {
                let before = self.records.lock().clone();
                let answer = work(self).map(Response::new);
                *self.records.lock() = before;
                answer
            }
            Act::Break => Err(Status::aborted(BREAK)),
            Act::Hang => std::future::pending().await,
            Act::Meet(all) => {
                all.wait().await;
                Ok(Response::new(work(self)?))
            }
        }
    }

    fn next_revision(&self) -> u64 {
        self.revision.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Applies a write. The time stands still, so records never expire.
    fn write(&self, write: Write) -> Result<Outcome, Status> {
        let (mut records, key) = (self.records.lock(), write.key.clone());
        let at = Moment { revision: self.next_revision(), ..Moment::default() };
        let stored = records.get(&key).map(|record| Record::from_wire(record.clone()).1);
        let (outcome, effect) = write.apply(stored.as_ref(), at, 0).map_err(|why| to_status(&why.into()))?;
        match effect {
            Effect::Store(record) => drop(records.insert(key.clone(), record.to_wire(key))),
            Effect::Remove => drop(records.remove(&key)),
            Effect::Nothing => {}
        }
        Ok(outcome)
    }

    fn select(request: &v1::ScanRequest, records: &BTreeMap<Bytes, v1::Record>) -> Vec<v1::Record> {
        let lower =
            if request.start.is_empty() { Bound::Unbounded } else { Bound::Included(request.start.clone()) };
        let upper =
            if request.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(request.end.clone()) };
        let mut found: Vec<_> = records.range((lower, upper)).map(|(_, record)| record.clone()).collect();
        if request.reverse {
            found.reverse();
        }
        found.retain(|record| {
            let token = &request.page_token;
            token.is_empty() || (record.key > *token) != request.reverse && record.key != *token
        });
        if request.keys_only {
            found.iter_mut().for_each(|record| record.value = Bytes::new());
        }
        if request.limit > 0 {
            found.truncate(request.limit as usize);
        }
        found
    }

    fn node() -> v1::Node {
        v1::Node {
            bootstraps_alone: false,
            calls: None,
            name: "node1".into(),
            number: 1,
            address: "127.0.0.1:8080".into(),
            zone: "default".into(),
            weight: 1,
            is_group0_leader: true,
            program_version: "0.1.0".into(),
            engine: "fjall".into(),
            started_at_unix_ms: 1_700_000_000_000,
            disk_free_bytes: 40 << 30,
            disk_total_bytes: 100 << 30,
            disk_reserve_bytes: 512 << 20,
            replica_count: 2,
            leader_count: 2,
            engine_disk_bytes: 5 << 20,
            wal_bytes: 64 << 20,
            state: v1::NodeState::Active.into(),
            is_reachable: true,
            group0_role: v1::ReplicaRole::Leader.into(),
            security: None,
            bytes_percent: 100,
            calls_percent: 100,
            busy_percent: 0,
            is_unoptimised: false,
        }
    }

    fn partition(&self, id: u32) -> v1::Partition {
        let half = u64::MAX / 2;
        let replica = v1::Replica {
            id: 1 << 32,
            node: "node1".into(),
            role: v1::ReplicaRole::Leader.into(),
            match_index: 7,
            silent_ms: None,
        };
        v1::Partition {
            id,
            first_hash: if id == 0 { 0 } else { half + 1 },
            last_hash: if id == 0 { half } else { u64::MAX },
            replicas: vec![replica],
            leader: if id == 0 { "node1".into() } else { self.leader_of_second() },
            term: 3,
            commit_index: 7,
            applied_index: 7,
            revision: 7,
            calls_per_second: 0,
            key_count: 1200,
            data_bytes: 345_678,
            is_degraded: false,
            is_joint: false,
        }
    }

    /// Returns the leader of the second partition. The partition has no leader while the key `sick` exists.
    fn leader_of_second(&self) -> String {
        let sick = self.records.lock().contains_key(&b"sick"[..]);
        if sick { String::new() } else { "node1".into() }
    }
}
