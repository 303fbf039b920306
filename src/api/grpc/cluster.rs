//! The `rushkv.v1.Cluster` service: describes the cluster, and adds and removes nodes.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use tokio::time::Instant;
use tonic::Request;

use super::streaming::{Placeholder, encode, with_own_body};
use super::{RpcResult, respond};
use crate::access::Action;
use crate::api::admission::caller::Caller;
use crate::api::admission::origin::Origin;
use crate::api::deadline::Clock;
use crate::api::{ControlPlane, wire};
use crate::cluster::status::{ClusterInfo, assessment};
use crate::error::{Error, Reason, Result, refused};
use crate::proto::v1;
use crate::proto::v1::cluster_server::Cluster;
use crate::types::Epoch;

#[derive(Debug)]
pub(in crate::api) struct Service<N> {
    node: Arc<N>,
    shared_info: Arc<SharedInfo>,
}

impl<N: ControlPlane> Service<N> {
    pub fn new(node: Arc<N>) -> Service<N> {
        Service { node, shared_info: Arc::default() }
    }
}

#[tonic::async_trait]
impl<N: ControlPlane> Cluster for Service<N> {
    async fn info(&self, request: Request<v1::InfoRequest>) -> RpcResult<v1::InfoResponse> {
        // A removed node responds, too, so that the operator sees its problem.
        respond(Clock::of(&request).unary().read(self.node.cluster_info()).await.map(|info| info.summary))
    }

    async fn identify(&self, request: Request<v1::IdentifyRequest>) -> RpcResult<v1::IdentifyResponse> {
        let mut response = v1::IdentifyResponse {
            node: self.node.name().into(),
            addresses: self.node.member_addresses().into_iter().collect(),
            ancestors: self.node.ancestors(),
            has_secret: self.node.tls().is_some(),
            ..Default::default()
        };
        if let Some(login) = Caller::of(&request).login() {
            response.user.clone_from(&login.user.name);
            response.rules = login.user.rules.0.iter().map(|rule| rule.typed_text().into()).collect();
        }
        respond(self.node.served_cluster().map(|cluster_id| v1::IdentifyResponse { cluster_id, ..response }))
    }

    async fn overview(&self, request: Request<v1::OverviewRequest>) -> RpcResult<v1::OverviewResponse> {
        respond(Clock::of(&request).unary().read(self.node.cluster_info()).await.map(assessment::overview))
    }

    async fn locate_key(&self, request: Request<v1::LocateKeyRequest>) -> RpcResult<v1::LocateKeyResponse> {
        let limit = Clock::of(&request).unary();
        let is_monitor = Caller::of(&request).may(Action::Monitor);
        respond(
            async {
                let key = wire::key_to_locate(request.into_inner().key)?;
                let (hash, id) = self.node.locate(&key)?;
                let info = limit.read(self.node.cluster_info()).await?.of_member()?;
                let found = info.partitions.into_iter().find(|partition| partition.id == id.0);
                // The routing table may have changed between the two calls.
                let mut partition =
                    found.ok_or_else(|| refused(format!("partition {id} has just moved; try again")))?;
                if !is_monitor {
                    partition = without_state(partition);
                }
                Ok(v1::LocateKeyResponse { hash, partition: Some(partition) })
            }
            .await,
        )
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> RpcResult<v1::JoinResponse> {
        let (limit, by) = (Clock::of(&request).unary(), Origin::of(&request).actor());
        let address = request.into_inner().address;
        respond(limit.write(self.node.join(&address, None, &by, limit.node)).await)
    }

    async fn leave(&self, request: Request<v1::LeaveRequest>) -> RpcResult<v1::LeaveResponse> {
        let limit = Clock::of(&request).unary();
        let by = Origin::of(&request).actor();
        let done = limit.write(self.node.leave(&request.get_ref().node, &by, limit.node)).await;
        respond(done.map(|()| v1::LeaveResponse {}))
    }

    type WatchTopologyStream = Placeholder<v1::Topology>;

    async fn watch_topology(
        &self,
        request: Request<v1::WatchTopologyRequest>,
    ) -> RpcResult<Self::WatchTopologyStream> {
        let watch = Watch {
            node: self.node.clone(),
            shared_info: self.shared_info.clone(),
            is_monitor: Caller::of(&request).may(Action::Monitor),
            seen: None,
            deadline: Clock::of(&request).stream_deadline(),
        };
        Ok(with_own_body(stream::unfold(watch, Watch::next)))
    }
}

/// A topology watch. It builds the next topology only when the client is ready to receive it, so that a slow client
/// gets the latest topology instead of a queue of outdated ones.
struct Watch<N> {
    node: Arc<N>,
    shared_info: Arc<SharedInfo>,
    /// Whether the client may read the state of the cluster. If this changes, the stream ends.
    is_monitor: bool,
    seen: Option<Epoch>,
    deadline: Option<Instant>,
}

impl<N: ControlPlane> Watch<N> {
    async fn next(mut self) -> Option<(Result<Bytes>, Watch<N>)> {
        let result = match self.deadline {
            None => self.changed().await,
            Some(deadline) => tokio::time::timeout_at(deadline, self.changed())
                .await
                .unwrap_or_else(|_| Err(Error::new(Reason::DeadlineExceeded, "the watch's deadline passed"))),
        };
        let item = result.map(|info| {
            self.seen = Some(Epoch(info.summary.epoch));
            encode(&[topology(info, self.is_monitor)])
        });
        Some((item, self))
    }

    async fn changed(&self) -> Result<ClusterInfo> {
        if let Some(seen) = self.seen {
            self.node.topology_changed(seen).await;
        }
        self.shared_info.get(&*self.node).await?.of_member()
    }
}

/// Each client watches the topology, so a change wakes thousands of streams. They share the work of asking the other nodes.
#[derive(Debug, Default)]
struct SharedInfo {
    /// The last result, and when the node began to collect it. It is locked while the next one is collected.
    last: tokio::sync::Mutex<Option<(Instant, Result<ClusterInfo>)>>,
}

impl SharedInfo {
    /// Returns information that was collected after this call began.
    async fn get(&self, node: &impl ControlPlane) -> Result<ClusterInfo> {
        let asked = Instant::now();
        let mut last = self.last.lock().await;
        if let Some((_, info)) = last.as_ref().filter(|(started, _)| *started > asked) {
            return info.clone();
        }
        last.insert((Instant::now(), node.cluster_info().await)).1.clone()
    }
}

fn topology(info: ClusterInfo, is_monitor: bool) -> v1::Topology {
    let ClusterInfo { summary, mut nodes, mut partitions } = info;
    if !is_monitor {
        nodes = nodes.into_iter().map(only_address).collect();
        partitions = partitions.into_iter().map(without_state).collect();
    }
    v1::Topology {
        epoch: summary.epoch,
        nodes,
        partitions,
        cluster_id: summary.cluster_id,
        cluster_version: summary.cluster_version,
    }
}

/// Keeps only the fields that clients need to connect to a node.
fn only_address(node: v1::Node) -> v1::Node {
    let v1::Node { name, number, address, zone, state, is_reachable, .. } = node;
    v1::Node { name, number, address, zone, state, is_reachable, ..v1::Node::default() }
}

/// Keeps only the fields that clients need to find the replicas of a partition, and to retry writes.
fn without_state(partition: v1::Partition) -> v1::Partition {
    let v1::Partition { id, first_hash, last_hash, leader, replicas, revision, .. } = partition;
    let replica = |replica: v1::Replica| v1::Replica { match_index: 0, silent_ms: None, ..replica };
    let replicas = replicas.into_iter().map(replica).collect();
    v1::Partition { id, first_hash, last_hash, leader, replicas, revision, ..v1::Partition::default() }
}
