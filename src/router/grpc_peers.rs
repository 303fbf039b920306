//! Calls other nodes over gRPC. Calls for single keys share a pipeline, and all others have a stream of their own.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use rushkv_protocol::pipeline::ForwardTerms;
use tokio::time::Instant;

use super::peers::{Hop, Peers, kind_of, kind_of_step};
use crate::codec::{decode, encode};
use crate::error::{Error, Reason, Result, from_operation};
use crate::kv::feed::Read;
use crate::kv::txn::steps::{Answer, Step};
use crate::kv::{Outcome, Record, Txn, Write};
use crate::limits::{DECODE_BYTES_MAX, FEED_RESPONSE_BYTES_MAX};
use crate::meta::Generations;
use crate::proto::v1;
use crate::proto::v1::peer_client::PeerClient;
use crate::proto::v1::pipeline_request::Call;
use crate::proto::v1::pipeline_response::Outcome as Response;
use crate::replicas::{ClusterView, Confirmed, Local};
use crate::request::{
    Attempt, BackfillRequest, Consistency, CutRequest, Deadline, FeedRequest, FeedResponse, ScanPage,
    ScanQuery,
};
use crate::transport::{self, GatedChannel, Kind, Limit, REQUESTED_CLUSTER, Transport};
use crate::types::{GroupId, NodeId, PartitionId, ReplicaId};

/// Timeout for sending a request. If it expires, the request is withdrawn, because there is probably no connection.
const SEND_TIMEOUT: Duration = Duration::from_millis(500);

/// The other node's deadline is earlier than this node's by this much, so that its response arrives in time.
const MARGIN: Duration = Duration::from_millis(20);

/// Error metadata key that holds the revision of the node that has rejected a call.
const USERS_REVISION: &str = "users_revision";

type Peer = PeerClient<GatedChannel>;

/// The other nodes of the cluster, reached over gRPC.
#[derive(Debug)]
pub struct GrpcPeers {
    view: Arc<ClusterView>,
    transport: Arc<Transport>,
}

impl Peers for GrpcPeers {
    fn is_connected(&self, node: NodeId) -> bool {
        self.transport.is_connected(node)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        self.transport.address(node)
    }

    fn write<'a>(
        &'a self,
        hop: Hop,
        write: &'a Write,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'a, Result<Option<Outcome>>> {
        Box::pin(async move {
            let response =
                self.forward(hop, Kind::Write, || write.to_wire(attempt).into(), write.bytes()).await?;
            let outcome = |response: Response| {
                let outcome =
                    response.of_write().and_then(|response| Outcome::from_wire(&response, &write.action));
                outcome.ok_or_else(|| mismatched(&self.view.member_name(hop.node)))
            };
            response.map(outcome).transpose()
        })
    }

    fn propose(
        &self,
        hop: Hop,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let Hop { node, users_revision, user_hash, deadline, .. } = hop;
            let (request_id, known_revision) = Attempt::to_wire(attempt);
            let (cluster_id, group) = (self.view.cluster_id()?, group.0);
            let request = v1::ProposeRequest {
                cluster_id,
                group,
                command,
                request_id,
                known_revision,
                users_revision,
                user_hash,
            };
            let send = |channel, request| async move { peer(channel).propose(request).await };
            let answer: v1::ProposeResponse =
                self.ask_node(node, Kind::Write, request, deadline, &send).await?;
            Ok(answer.answer)
        })
    }

    fn read(
        &self,
        hop: Hop,
        keys: Vec<Bytes>,
        consistency: Consistency,
    ) -> BoxFuture<'_, Result<Vec<Option<Record>>>> {
        Box::pin(async move {
            let Hop { node, users_revision, user_hash, allowance, deadline } = hop;
            let stale = consistency == Consistency::Stale;
            let convert = |found: Option<v1::Record>| found.map(|record| Record::from_wire(record).1);
            if let [key] = &keys[..] {
                let consistency = if stale { v1::Consistency::Stale } else { v1::Consistency::Linearizable };
                let call = || Call::Get(v1::GetRequest { key: key.clone(), consistency: consistency.into() });
                match self.forward(hop, Kind::Read, call, key.len()).await? {
                    Some(Response::Get(found)) => return Ok(vec![convert(found.record)]),
                    Some(_) => return Err(mismatched(&self.view.member_name(node))),
                    None => {}
                }
            }
            let request = v1::ReadKeysRequest {
                cluster_id: self.view.cluster_id()?,
                keys,
                stale,
                users_revision,
                user_hash,
                response_bytes_max: allowance.0,
            };
            let send = |channel, request| async move { peer(channel).read_keys(request).await };
            // Box this future, so that the many calls that use the pipeline don't reserve memory for it.
            let answer: v1::ReadKeysResponse =
                Box::pin(self.ask_node(node, Kind::Read, request, deadline, &send)).await?;
            Ok(answer.records.into_iter().map(|found| convert(found.record)).collect())
        })
    }

    fn scan<'a>(
        &'a self,
        hop: Hop,
        partitions: &'a Generations,
        query: &'a ScanQuery,
    ) -> BoxFuture<'a, Result<ScanPage>> {
        Box::pin(async move {
            let request = v1::ReadRangeRequest {
                cluster_id: self.view.cluster_id()?,
                partitions: partitions
                    .iter()
                    .map(|(partition, generation)| (partition.0, *generation))
                    .collect(),
                start: query.start.clone(),
                end: query.end.clone(),
                reverse: query.reverse,
                limit: u32::try_from(query.limit).unwrap_or(u32::MAX),
                keys_only: query.keys_only,
                stale: query.consistency == Consistency::Stale,
                users_revision: hop.users_revision,
                user_hash: hop.user_hash,
            };
            let send = |channel, request| async move { peer(channel).read_range(request).await };
            let answer: v1::ReadRangeResponse =
                self.ask_node(hop.node, Kind::Read, request, hop.deadline, &send).await?;
            Ok(ScanPage {
                records: answer.records.into_iter().map(Record::from_wire).collect(),
                more: answer.more,
            })
        })
    }

    fn txn<'a>(
        &'a self,
        hop: Hop,
        txn: &'a Txn,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'a, Result<v1::TxnResponse>> {
        Box::pin(async move {
            let Hop { node, users_revision, user_hash, allowance, deadline } = hop;
            let kind = kind_of(txn);
            match self.forward(hop, kind, || Call::Txn(txn.to_wire(attempt)), txn.bytes()).await? {
                Some(Response::Txn(response)) => return Ok(response),
                Some(_) => return Err(mismatched(&self.view.member_name(node))),
                None => {}
            }
            let (cluster_id, txn) = (self.view.cluster_id()?, Some(txn.to_wire(attempt)));
            let request = v1::RunTxnRequest {
                cluster_id,
                txn,
                users_revision,
                user_hash,
                response_bytes_max: allowance.0,
            };
            let send = |channel, request| async move { peer(channel).run_txn(request).await };
            Box::pin(self.ask_node(node, kind, request, deadline, &send)).await
        })
    }

    fn step<'a>(&'a self, hop: Hop, partition: PartitionId, step: &'a Step) -> BoxFuture<'a, Result<Answer>> {
        Box::pin(async move {
            let Hop { node, user_hash, deadline, .. } = hop;
            let cluster_id = self.view.cluster_id()?;
            let request =
                v1::RunStepRequest { cluster_id, partition: partition.0, step: encode(step), user_hash };
            let send = |channel, request| async move { peer(channel).run_step(request).await };
            let response: v1::RunStepResponse =
                self.ask_node(node, kind_of_step(step), request, deadline, &send).await?;
            decode("answer", &response.answer).map_err(|_| mismatched(&self.view.member_name(node)))
        })
    }

    fn feed(&self, hop: Hop, request: FeedRequest) -> BoxFuture<'_, Result<FeedResponse>> {
        Box::pin(async move {
            let Hop { node, users_revision, deadline, .. } = hop;
            let cluster_id = self.view.cluster_id()?;
            let request = v1::ReadFeedRequest { cluster_id, users_revision, ..request.into() };
            let send = |channel, request| async move {
                peer(channel).max_decoding_message_size(FEED_RESPONSE_BYTES_MAX).read_feed(request).await
            };
            let answer: v1::ReadFeedResponse =
                self.ask_node(node, Kind::Read, request, deadline, &send).await?;
            answer.try_into()
        })
    }

    fn backfill(
        &self,
        node: NodeId,
        request: BackfillRequest,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Read>> {
        Box::pin(async move {
            let request = v1::ReadBackfillRequest { cluster_id: self.view.cluster_id()?, ..request.into() };
            let send = |channel, request| async move {
                peer(channel).max_decoding_message_size(FEED_RESPONSE_BYTES_MAX).read_backfill(request).await
            };
            let answer: v1::FeedRead = self.ask_node(node, Kind::Read, request, deadline, &send).await?;
            answer.try_into()
        })
    }

    fn cut(&self, hop: Hop, request: CutRequest) -> BoxFuture<'_, Result<v1::PartitionState>> {
        Box::pin(async move {
            let Hop { node, users_revision, deadline, .. } = hop;
            let cluster_id = self.view.cluster_id()?;
            let request = v1::CutPartitionRequest { cluster_id, users_revision, ..request.into() };
            let send = |channel, request| async move { peer(channel).cut_partition(request).await };
            self.ask_node(node, Kind::Read, request, deadline, &send).await
        })
    }

    fn describe(&self, node: NodeId, deadline: Deadline) -> BoxFuture<'_, Result<v1::DescribeResponse>> {
        Box::pin(async move {
            let request = v1::DescribeRequest { cluster_id: self.view.cluster_id()? };
            let send = |channel, request| async move { peer(channel).describe(request).await };
            self.ask_node(node, Kind::Read, request, deadline, &send).await
        })
    }

    fn membership(
        &self,
        node: NodeId,
        group: GroupId,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Confirmed>> {
        Box::pin(async move {
            let request = v1::MembershipRequest { cluster_id: self.view.cluster_id()?, group: group.0 };
            let send = |channel, request| async move { peer(channel).membership(request).await };
            let answer: v1::MembershipResponse =
                self.ask_node(node, Kind::Read, request, deadline, &send).await?;
            let members = answer.members.into_iter().map(ReplicaId).collect();
            Ok(Confirmed { members, term: answer.term, index: answer.index })
        })
    }
}

impl GrpcPeers {
    pub fn new(local: &Local, transport: Arc<Transport>) -> Arc<GrpcPeers> {
        Arc::new(GrpcPeers { view: local.view.clone(), transport })
    }

    /// Sends a call for a single key through the pipeline to another node. Returns `None` if the call needs a stream of
    /// its own.
    async fn forward(
        &self,
        hop: Hop,
        kind: Kind,
        call: impl FnOnce() -> Call,
        bytes: usize,
    ) -> Result<Option<Response>> {
        let Hop { node, users_revision, user_hash, allowance, deadline } = hop;
        let timeout = deadline.saturating_duration_since(Instant::now()).saturating_sub(MARGIN);
        let terms = ForwardTerms { users_revision, user_hash, response_bytes_max: allowance.0 };
        let Some(pending) = self.transport.forward(node, call, terms, bytes, timeout) else {
            return Ok(None);
        };
        let Some(result) = pending.response(kind, SEND_TIMEOUT, deadline).await else { return Ok(None) };
        let response = result.map_err(|failed| with_node(&self.view.member_name(node), failed.error))?;
        let mut error = match response.outcome {
            Some(Response::Error(error)) => from_operation(error),
            Some(response) => return Ok(Some(response)),
            None => return Err(mismatched(&self.view.member_name(node))),
        };
        self.learn_users_revision(&error);
        // The client has addressed the right cluster, and its node has forwarded the call to a wrong address.
        if error.metadata.remove(REQUESTED_CLUSTER).is_some() {
            error.reason = Reason::Unavailable;
        }
        Err(with_node(&self.view.member_name(node), error))
    }

    /// Asks another node to compare the replicas of a partition that it leads.
    pub(crate) async fn compare_remote(
        &self,
        node: NodeId,
        partition: PartitionId,
        deadline: Deadline,
    ) -> Result<v1::Comparison> {
        let request =
            v1::ComparePartitionRequest { cluster_id: self.view.cluster_id()?, partition: partition.0 };
        let send = |channel, request| async move { peer(channel).compare_partition(request).await };
        self.ask_node(node, Kind::Read, request, deadline, &send).await
    }

    /// Requests a replica's hash at a mark from the node that holds the replica.
    pub(crate) async fn hash_remote(
        &self,
        partition: PartitionId,
        replica: ReplicaId,
        mark: u64,
        deadline: Deadline,
    ) -> Result<u128> {
        let (cluster_id, partition) = (self.view.cluster_id()?, partition.0);
        let request = v1::HashAtRequest { cluster_id, partition, replica: replica.0, log_index: mark };
        let send = |channel, request| async move { peer(channel).hash_at(request).await };
        let answer: v1::HashAtResponse =
            self.ask_node(replica.node(), Kind::Read, request, deadline, &send).await?;
        u128::from_str_radix(&answer.hash, 16)
            .map_err(|_| Error::new(Reason::Internal, format!("{:?} is not a hash", answer.hash)))
    }

    /// Starts a scrub on another node.
    pub(crate) async fn scrub_remote(&self, node: NodeId, deadline: Deadline) -> Result<()> {
        let request = v1::ScrubHereRequest { cluster_id: self.view.cluster_id()? };
        let send = |channel, request| async move { peer(channel).scrub_here(request).await };
        let answer: v1::ScrubHereResponse = self.ask_node(node, Kind::Read, request, deadline, &send).await?;
        let v1::ScrubHereResponse {} = answer;
        Ok(())
    }

    /// Starts a compaction on another node.
    pub(crate) async fn compact_remote(&self, node: NodeId, deadline: Deadline) -> Result<()> {
        let request = v1::CompactHereRequest { cluster_id: self.view.cluster_id()? };
        let send = |channel, request| async move { peer(channel).compact_here(request).await };
        let answer: v1::CompactHereResponse =
            self.ask_node(node, Kind::Read, request, deadline, &send).await?;
        let v1::CompactHereResponse {} = answer;
        Ok(())
    }

    async fn ask_node<M, R, S, F>(
        &self,
        node: NodeId,
        kind: Kind,
        message: M,
        deadline: Deadline,
        send: &S,
    ) -> Result<R>
    where
        S: Fn(GatedChannel, tonic::Request<M>) -> F,
        F: Future<Output = std::result::Result<tonic::Response<R>, tonic::Status>>,
    {
        if !self.transport.may_forward() {
            let why = format!(
                "no other member has accepted the data directory of node \"{}\" yet",
                self.view.name()
            );
            return Err(Error::new(Reason::Unavailable, why));
        }
        let channel = self.transport.channel(node).ok_or_else(|| {
            Error::new(
                Reason::Unavailable,
                format!("the address of {} is unknown", self.view.member_name(node)),
            )
        })?;
        let left = deadline.saturating_duration_since(Instant::now());
        let limit = Limit { grpc_timeout: left.saturating_sub(MARGIN), send_timeout: SEND_TIMEOUT, deadline };
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert(transport::NODE, node.0.into());
        let answer = transport::attempt(kind, GatedChannel(channel), request, limit, send).await;
        let answer = answer
            .map(tonic::Response::into_inner)
            .map_err(|failed| with_node(&self.view.member_name(node), failed.error));
        answer.inspect_err(|error| self.learn_users_revision(error))
    }

    /// Checks the revision of the users that another node has authorized a forwarded call with.
    ///
    /// # Errors
    /// Returns [`Reason::Unavailable`] if this node has a newer one.
    pub fn check_users_revision(&self, theirs: u64) -> Result<()> {
        let revisions = self.transport.users_revision();
        revisions.report(theirs);
        let own = revisions.own();
        if theirs == 0 || theirs >= own {
            return Ok(());
        }
        let message = "the node that received the call lacks changes to the users; try another node";
        Err(Error::new(Reason::Unavailable, message).with(USERS_REVISION, own))
    }

    /// Records the revision in another node's error, if it has rejected a call because of outdated users.
    pub(super) fn learn_users_revision(&self, error: &Error) {
        if let Some(Ok(revision)) = error.metadata.get(USERS_REVISION).map(|text| text.parse()) {
            self.transport.users_revision().report(revision);
        }
    }
}

/// Names the node in the error message, unless the error would be the same on any other node.
fn with_node(node: &str, mut error: Error) -> Error {
    if !matches!(error.reason, Reason::PreconditionFailed | Reason::Moved | Reason::PartitionHalted) {
        error.message = format!("{node}: {}", error.message);
    }
    error
}

/// Returns the error for a response that belongs to a different kind of call. If the call was a write, it may have
/// taken effect.
fn mismatched(node: &str) -> Error {
    Error::new(Reason::Internal, format!("{node}: the response does not match the request"))
}

fn peer(channel: GatedChannel) -> Peer {
    PeerClient::new(channel)
        .max_decoding_message_size(DECODE_BYTES_MAX)
        .max_encoding_message_size(DECODE_BYTES_MAX)
}
