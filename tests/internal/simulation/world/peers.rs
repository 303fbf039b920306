//! Carries the calls between the routers of simulated nodes.
//!
//! A call ends in one of three ways, as over gRPC: it is not sent, it gets a response, or it is sent and gets none. A call
//! of the last kind may still be executed, even long after its sender has given up.

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::host::Process;
use super::network::wait_while_cut;
use super::trace::Event;
use crate::codec::{decode, encode};
use crate::error::{Error, Reason, Result};
use crate::kv::feed::Read;
use crate::kv::txn::steps::{Answer, Step};
use crate::kv::{Outcome, Record, Txn, Write};
use crate::meta::Generations;
use crate::proto::v1;
use crate::replicas::Confirmed;
use crate::request::{
    Attempt, BackfillRequest, Consistency, CutRequest, CutRound, Deadline, FeedRequest, FeedResponse,
    ScanPage, ScanQuery,
};
use crate::router::peers::{Hop, Peers, kind_of, kind_of_step};
use crate::simulation::{CLUSTER_ID, sim};
use crate::transport::Kind;
use crate::types::{GroupId, NodeId, PartitionId};

/// The other nodes, as this one reaches them.
#[derive(Debug)]
pub struct SimulatedPeers(pub(super) NodeId);

impl SimulatedPeers {
    fn call<T: Send + 'static>(
        &self,
        to: NodeId,
        kind: Kind,
        deadline: Deadline,
        execute: impl AsyncFnOnce(Process, Deadline) -> Result<T> + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let from = self.0;
        // It takes a while to notice that a connection is dead.
        if !self.is_connected(to) && sim().network.rng.chance(70) {
            return ready(Err(Error::new(Reason::Unavailable, format!("no connection to {to}")))).boxed();
        }
        sim().record(Event::Forwarded(from, to));
        let timeout = deadline.saturating_duration_since(Instant::now());
        let (respond, response) = oneshot::channel();
        let exchange = async move {
            travel(from, to).await?;
            let result =
                sim().run_on(to, async move |process| execute(process, Instant::now() + timeout).await);
            let result = result.await?;
            travel(to, from).await?;
            respond.send(result).ok()
        };
        sim().spawn_outside(exchange.map(drop));
        Box::pin(async move {
            let reason = match (timeout_at(deadline, response).await, kind) {
                (Ok(Ok(result)), _) => return result,
                (_, Kind::Write) => Reason::OutcomeUnknown,
                (Ok(Err(_)), Kind::Read) => Reason::Unavailable,
                (Err(_), Kind::Read) => Reason::DeadlineExceeded,
            };
            Err(Error::new(reason, format!("{to} did not respond")))
        })
    }
}

/// Waits until a message arrives. Returns `None` if its connection breaks instead.
async fn travel(from: NodeId, to: NodeId) -> Option<()> {
    sleep(sim().network.delay()).await;
    let lost_percent = if sim().network.is_cut(from, to) { 50 } else { sim().network.lost_percent.get() };
    wait_while_cut(from, to).await;
    (!sim().network.rng.chance(lost_percent)).then_some(())
}

impl Peers for SimulatedPeers {
    fn is_connected(&self, node: NodeId) -> bool {
        let sim = sim();
        sim.process(node).is_some() && !sim.network.is_cut(self.0, node) && !sim.network.is_cut(node, self.0)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        Some(node.0.to_string())
    }

    fn write<'a>(
        &'a self,
        hop: Hop,
        write: &'a Write,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'a, Result<Option<Outcome>>> {
        if sim().network.rng.chance(20) {
            return ready(Ok(None)).boxed(); // the shared stream is not open
        }
        let write = write.clone();
        self.call(hop.node, Kind::Write, hop.deadline, async move |process, deadline| {
            process.router.write_forwarded(write, attempt, deadline).await.map(Some)
        })
    }

    fn propose(
        &self,
        hop: Hop,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'_, Result<Bytes>> {
        self.call(hop.node, Kind::Write, hop.deadline, async move |process, deadline| {
            process.router.peer_propose(CLUSTER_ID, group, command, attempt, deadline).await
        })
    }

    fn read(
        &self,
        hop: Hop,
        keys: Vec<Bytes>,
        consistency: Consistency,
    ) -> BoxFuture<'_, Result<Vec<Option<Record>>>> {
        self.call(hop.node, Kind::Read, hop.deadline, async move |process, deadline| match &keys[..] {
            [key] => Ok(vec![process.router.get_forwarded(key.clone(), consistency, deadline).await?]),
            _ => process.router.peer_read_keys(CLUSTER_ID, keys, consistency, deadline).await,
        })
    }

    fn scan<'a>(
        &'a self,
        hop: Hop,
        partitions: &'a Generations,
        query: &'a ScanQuery,
    ) -> BoxFuture<'a, Result<ScanPage>> {
        let (partitions, query) = (partitions.clone(), query.clone());
        self.call(hop.node, Kind::Read, hop.deadline, async move |process, deadline| {
            process.router.peer_read_range(CLUSTER_ID, &partitions, &query, deadline).await
        })
    }

    fn txn<'a>(
        &'a self,
        hop: Hop,
        txn: &'a Txn,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'a, Result<v1::TxnResponse>> {
        let txn = txn.clone();
        self.call(hop.node, kind_of(&txn), hop.deadline, async move |process, deadline| {
            process.router.txn_forwarded(txn, attempt, deadline).await
        })
    }

    fn step<'a>(&'a self, hop: Hop, partition: PartitionId, step: &'a Step) -> BoxFuture<'a, Result<Answer>> {
        let encoded = encode(step);
        self.call(hop.node, kind_of_step(step), hop.deadline, async move |process, deadline| {
            let step = decode("step", &encoded).unwrap();
            let answer = process.router.peer_step(CLUSTER_ID, partition, step, deadline).await?;
            Ok(decode("answer", &encode(&answer)).unwrap())
        })
    }

    /// The request and the response pass through their messages, so that the simulation also tests the conversions.
    fn feed(&self, hop: Hop, request: FeedRequest) -> BoxFuture<'_, Result<FeedResponse>> {
        self.call(hop.node, Kind::Read, hop.deadline, async |process, deadline| {
            let request = v1::ReadFeedRequest::from(request).try_into()?;
            let response = process.router.peer_feed(CLUSTER_ID, request, deadline).await?;
            v1::ReadFeedResponse::from(response).try_into()
        })
    }

    fn backfill(
        &self,
        node: NodeId,
        request: BackfillRequest,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Read>> {
        self.call(node, Kind::Read, deadline, async move |process, _| {
            let request = BackfillRequest::from(&v1::ReadBackfillRequest::from(request));
            v1::FeedRead::from(process.router.peer_backfill(CLUSTER_ID, request)?).try_into()
        })
    }

    fn cut(&self, hop: Hop, request: CutRequest) -> BoxFuture<'_, Result<v1::PartitionState>> {
        self.call(hop.node, Kind::Read, hop.deadline, async move |process, deadline| {
            // The holds of the other partitions end before this one starts.
            if request.round == CutRound::Hold && sim().network.rng.chance(30) {
                tokio::time::sleep(sim().network.rng.ms(500, 900)).await;
            }
            process.router.peer_cut(CLUSTER_ID, request, deadline).await
        })
    }

    fn describe(&self, node: NodeId, deadline: Deadline) -> BoxFuture<'_, Result<v1::DescribeResponse>> {
        self.call(node, Kind::Read, deadline, async |process, _| process.status.peer_describe(CLUSTER_ID))
    }

    fn membership(
        &self,
        node: NodeId,
        group: GroupId,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Confirmed>> {
        self.call(node, Kind::Read, deadline, async move |process, deadline| {
            process.replicas.peer_membership(CLUSTER_ID, group, deadline).await
        })
    }
}
