//! Makes one attempt at a call on another node, and converts the response. A call is forwarded only once: the other
//! node either runs it or refuses it.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::forward_limit::CallKind;
use super::router::is_worth_repeating;
use crate::error::{Error, Reason, Result, from_operation};
use crate::kv::{Outcome, Write};
use crate::limits::DECODE_BYTES_MAX;
use crate::meta::Generations;
use crate::node::reconcile::plan::Confirmed;
use crate::node::{Attempt, Consistency, Deadline, Node, ScanPage, ScanQuery};
use crate::proto::v1;
use crate::proto::v1::peer_client::PeerClient;
use crate::proto::v1::pipeline_request::Call;
use crate::proto::v1::pipeline_response::Outcome as Response;
use crate::transport::{GatedChannel, Kind, Limit, REQUESTED_CLUSTER};
use crate::types::{GroupId, NodeId, PartitionId, ReplicaId};
use crate::{kv, transport};

/// Timeout for sending a request. If it expires, the request is withdrawn, because there is probably no connection.
const SEND_TIMEOUT: Duration = Duration::from_millis(500);

/// The other node's deadline is earlier than this node's by this much, so that its response arrives in time.
const MARGIN: Duration = Duration::from_millis(20);

type Peer = PeerClient<GatedChannel>;

impl Node {
    /// Writes one key on another node.
    pub(super) async fn write_remote(
        &self,
        node: NodeId,
        partition: PartitionId,
        op: &Write,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<Result<Outcome>> {
        let _forward = self.forward_limit.reserve(node, CallKind::SingleKey, partition)?;
        let (key, call) = ((partition, &op.key), || op.to_wire(attempt).into());
        match self.forward(node, key, Kind::Write, call, op.bytes(), deadline).await? {
            Some(response) => (response.of_write())
                .and_then(|response| Outcome::from_wire(&response, &op.action))
                .map(Ok)
                .ok_or_else(|| mismatched(&self.member_name(node))),
            None => {
                let command = kv::encode_command(&kv::Command::Writes(vec![op.clone()]));
                let group = partition.group();
                let answer = self.send_proposal(node, group, command, attempt, deadline).await?;
                Ok(self.write_outcome(partition, op, answer))
            }
        }
    }

    /// Sends a call for a single key through the pipeline to another node. Returns `None` if the call needs a stream of
    /// its own.
    async fn forward(
        &self,
        node: NodeId,
        (partition, key): (PartitionId, &Bytes),
        kind: Kind,
        call: impl FnOnce() -> Call,
        bytes: usize,
        deadline: Deadline,
    ) -> Result<Option<Response>> {
        let timeout = deadline.saturating_duration_since(Instant::now()).saturating_sub(MARGIN);
        let revision = self.authorize_again()?;
        let Some(pending) = self.transport.forward(node, call, revision, bytes, timeout) else {
            return Ok(None);
        };
        let Some(result) = pending.response(kind, SEND_TIMEOUT, deadline).await else { return Ok(None) };
        let response = result.map_err(|failed| with_node(&self.member_name(node), failed.error))?;
        let mut error = match response.outcome {
            Some(Response::Error(error)) => from_operation(error),
            Some(response) => return Ok(Some(response)),
            None => return Err(mismatched(&self.member_name(node))),
        };
        self.learn_users_revision(&error);
        // The other node has looked up the partition in its own routing table. If the key has moved, the partition that
        // now holds it may have a different leader, and trying the same node again would not help.
        if is_worth_repeating(&error) && self.locate(key).is_ok_and(|(_, now)| now != partition) {
            return Err(self.moved_error(partition, std::iter::once(key)));
        }
        error.metadata.remove(REQUESTED_CLUSTER);
        Err(with_node(&self.member_name(node), error))
    }

    pub(super) async fn propose_remote(
        &self,
        node: NodeId,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<Bytes> {
        let _forward = match group {
            GroupId::META => None,
            GroupId(of) => Some(self.forward_limit.reserve(node, CallKind::Batch, PartitionId(of - 1))?),
        };
        self.send_proposal(node, group, command, attempt, deadline).await
    }

    async fn send_proposal(
        &self,
        node: NodeId,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<Bytes> {
        let (request_id, known_revision) = Attempt::to_wire(attempt);
        // Group 0 checks the actor of a command when it applies it.
        let users_revision = if group == GroupId::META { 0 } else { self.authorize_again()? };
        let (cluster_id, group) = (self.cluster_id()?, group.0);
        let request =
            v1::ProposeRequest { cluster_id, group, command, request_id, known_revision, users_revision };
        let send = |channel, request| async move { peer(channel).propose(request).await };
        // Box this future, so that the many calls that use the pipeline don't reserve memory for it.
        let answer: v1::ProposeResponse =
            Box::pin(self.ask_node(node, Kind::Write, request, deadline, &send)).await?;
        Ok(answer.answer)
    }

    pub(super) async fn read_remote(
        &self,
        node: NodeId,
        partition: PartitionId,
        keys: Vec<Bytes>,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<Vec<Result<Option<kv::Record>>>> {
        let kind = if keys.len() == 1 { CallKind::SingleKey } else { CallKind::Batch };
        let _forward = self.forward_limit.reserve(node, kind, partition)?;
        let stale = consistency == Consistency::Stale;
        if let [key] = &keys[..] {
            let consistency = if stale { v1::Consistency::Stale } else { v1::Consistency::Linearizable };
            let call = || Call::Get(v1::GetRequest { key: key.clone(), consistency: consistency.into() });
            match self.forward(node, (partition, key), Kind::Read, call, key.len(), deadline).await? {
                Some(Response::Get(found)) => return counted(vec![found.record]),
                Some(_) => return Err(mismatched(&self.member_name(node))),
                None => {}
            }
        }
        let users_revision = self.authorize_again()?;
        let request = v1::ReadKeysRequest { cluster_id: self.cluster_id()?, keys, stale, users_revision };
        let send = |channel, request| async move { peer(channel).read_keys(request).await };
        let answer: v1::ReadKeysResponse =
            Box::pin(self.ask_node(node, Kind::Read, request, deadline, &send)).await?;
        counted(answer.records.into_iter().map(|found| found.record).collect())
    }

    pub(super) async fn scan_remote(
        &self,
        node: NodeId,
        partitions: &Generations,
        query: &ScanQuery,
        deadline: Deadline,
    ) -> Result<ScanPage> {
        let request = v1::ReadRangeRequest {
            cluster_id: self.cluster_id()?,
            partitions: partitions.iter().map(|(partition, generation)| (partition.0, *generation)).collect(),
            start: query.start.clone(),
            end: query.end.clone(),
            reverse: query.reverse,
            limit: u32::try_from(query.limit).unwrap_or(u32::MAX),
            keys_only: query.keys_only,
            stale: query.consistency == Consistency::Stale,
            users_revision: self.authorize_again()?,
        };
        let send = |channel, request| async move { peer(channel).read_range(request).await };
        let answer: v1::ReadRangeResponse = self.ask_node(node, Kind::Read, request, deadline, &send).await?;
        Ok(ScanPage {
            records: answer.records.into_iter().map(kv::Record::from_wire).collect(),
            more: answer.more,
        })
    }

    /// Requests another node's description of itself and of the partitions that it leads.
    pub(in crate::node) async fn describe_remote(
        &self,
        node: NodeId,
        deadline: Deadline,
    ) -> Result<v1::DescribeResponse> {
        let request = v1::DescribeRequest { cluster_id: self.cluster_id()? };
        let send = |channel, request| async move { peer(channel).describe(request).await };
        self.ask_node(node, Kind::Read, request, deadline, &send).await
    }

    /// Requests the members of a group from its leader.
    pub(in crate::node) async fn membership_remote(
        &self,
        node: NodeId,
        group: GroupId,
        deadline: Deadline,
    ) -> Result<Confirmed> {
        let request = v1::MembershipRequest { cluster_id: self.cluster_id()?, group: group.0 };
        let send = |channel, request| async move { peer(channel).membership(request).await };
        let answer: v1::MembershipResponse =
            self.ask_node(node, Kind::Read, request, deadline, &send).await?;
        let members = answer.members.into_iter().map(ReplicaId).collect();
        Ok(Confirmed { members, term: answer.term, index: answer.index })
    }

    /// Asks another node to compare the replicas of a partition that it leads.
    pub(in crate::node) async fn compare_remote(
        &self,
        node: NodeId,
        partition: PartitionId,
        deadline: Deadline,
    ) -> Result<v1::Comparison> {
        let request = v1::ComparePartitionRequest { cluster_id: self.cluster_id()?, partition: partition.0 };
        let send = |channel, request| async move { peer(channel).compare_partition(request).await };
        self.ask_node(node, Kind::Read, request, deadline, &send).await
    }

    /// Requests a replica's hash at a mark from the node that holds the replica.
    pub(in crate::node) async fn hash_remote(
        &self,
        partition: PartitionId,
        replica: ReplicaId,
        mark: u64,
        deadline: Deadline,
    ) -> Result<u128> {
        let (cluster_id, partition) = (self.cluster_id()?, partition.0);
        let request = v1::HashAtRequest { cluster_id, partition, replica: replica.0, log_index: mark };
        let send = |channel, request| async move { peer(channel).hash_at(request).await };
        let answer: v1::HashAtResponse =
            self.ask_node(replica.node(), Kind::Read, request, deadline, &send).await?;
        u128::from_str_radix(&answer.hash, 16)
            .map_err(|_| Error::new(Reason::Internal, format!("{:?} is not a hash", answer.hash)))
    }

    /// Starts a scrub on another node.
    pub(in crate::node) async fn scrub_remote(&self, node: NodeId, deadline: Deadline) -> Result<()> {
        let request = v1::ScrubHereRequest { cluster_id: self.cluster_id()? };
        let send = |channel, request| async move { peer(channel).scrub_here(request).await };
        let answer: v1::ScrubHereResponse = self.ask_node(node, Kind::Read, request, deadline, &send).await?;
        let v1::ScrubHereResponse {} = answer;
        Ok(())
    }

    /// Starts a compaction on another node.
    pub(in crate::node) async fn compact_remote(&self, node: NodeId, deadline: Deadline) -> Result<()> {
        let request = v1::CompactHereRequest { cluster_id: self.cluster_id()? };
        let send = |channel, request| async move { peer(channel).compact_here(request).await };
        let answer: v1::CompactHereResponse =
            self.ask_node(node, Kind::Read, request, deadline, &send).await?;
        let v1::CompactHereResponse {} = answer;
        Ok(())
    }

    fn cluster_id(&self) -> Result<String> {
        let local_member = self.local_member().ok_or_else(|| self.no_leader(GroupId::META))?;
        Ok(local_member.identity.cluster_id.clone())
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
        let channel = self.transport.channel(node).ok_or_else(|| {
            Error::new(Reason::Unavailable, format!("the address of {} is unknown", self.member_name(node)))
        })?;
        let left = deadline.saturating_duration_since(Instant::now());
        let limit = Limit { grpc_timeout: left.saturating_sub(MARGIN), send_timeout: SEND_TIMEOUT, deadline };
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert(transport::NODE, node.0.into());
        let answer = transport::attempt(kind, GatedChannel(channel), request, limit, send).await;
        let answer = answer
            .map(tonic::Response::into_inner)
            .map_err(|failed| with_node(&self.member_name(node), failed.error));
        answer.inspect_err(|error| self.learn_users_revision(error))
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

/// Converts the records that another node has returned, if the budget of the call has room for them.
fn counted(records: Vec<Option<v1::Record>>) -> Result<Vec<Result<Option<kv::Record>>>> {
    super::read_budget::current()(records.iter().flatten().map(|one| one.value.len()).sum())?;
    Ok(records.into_iter().map(|found| Ok(found.map(|one| kv::Record::from_wire(one).1))).collect())
}
