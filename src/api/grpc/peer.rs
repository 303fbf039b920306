//! The `rushkv.v1.Peer` service: calls between nodes. A thin adapter for the `peer_` methods of [`Node`].

use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _};
use rushkv_protocol::pipeline::{self, ForwardTerms};
use tonic::{Request, Response, Status, Streaming};

use super::pipeline::Pipeline;
use crate::api::admission::caller::Caller;
use crate::api::admission::origin::Origin;
use crate::api::deadline::Clock;
use crate::api::entry;
use crate::api::wire as validate;
use crate::budget::allowance::Allowance;
use crate::budget::current_user::forwarded_for;
use crate::codec::{decode, encode};
use crate::error::{Error, Reason, Result, to_status};
use crate::metrics;
use crate::node::Node;
use crate::proto::v1;
use crate::proto::v1::peer_server::Peer;
use crate::request::{Attempt, Consistency};
use crate::types::{GroupId, PartitionId};

#[derive(Debug)]
pub(in crate::api) struct Service {
    node: Arc<Node>,
    metrics: Arc<metrics::Grpc>,
}

impl Service {
    pub fn new(node: Arc<Node>, metrics: Arc<metrics::Grpc>) -> Service {
        Service { node, metrics }
    }
}

type RpcResult<T> = std::result::Result<Response<T>, Status>;

fn respond<T>(result: Result<T>) -> RpcResult<T> {
    result.map(Response::new).map_err(|error| to_status(&error))
}

fn freshness(stale: bool) -> Consistency {
    match stale {
        true => Consistency::Stale,
        false => Consistency::Linearizable,
    }
}

fn missing(what: &str) -> Error {
    Error::new(Reason::InvalidArgument, format!("the request has no {what}"))
}

#[tonic::async_trait]
impl Peer for Service {
    async fn hello(&self, request: Request<v1::HelloRequest>) -> RpcResult<v1::HelloResponse> {
        Ok(Response::new(self.node.membership.peer_hello(request.into_inner()).await))
    }

    async fn prepare(&self, request: Request<v1::PrepareRequest>) -> RpcResult<v1::PrepareResponse> {
        let v1::PrepareRequest { bootstrap, replaces } = request.into_inner();
        let prepared = async {
            let bootstrap = bootstrap.ok_or_else(|| missing("bootstrap"))?;
            self.node.membership.peer_prepare(bootstrap, &replaces).await
        };
        respond(prepared.await.map(|()| v1::PrepareResponse {}))
    }

    async fn admit(&self, request: Request<v1::AdmitRequest>) -> RpcResult<v1::AdmitResponse> {
        let limit = Clock::of(&request).unary();
        let admitted = async {
            let request = request.into_inner();
            let node = request.node.ok_or_else(|| missing("node"))?;
            self.node.changes.peer_admit(node, limit.node).await
        };
        respond(limit.write(admitted).await)
    }

    async fn dissolve(&self, request: Request<v1::DissolveRequest>) -> RpcResult<v1::DissolveResponse> {
        let limit = Clock::of(&request).unary();
        let dissolved = self.node.membership.dissolve(request.into_inner(), limit.node);
        respond(limit.write(dissolved).await.map(|()| v1::DissolveResponse {}))
    }

    type ForwardStream = Pipeline;

    async fn forward(&self, request: Request<Streaming<v1::ForwardRequest>>) -> RpcResult<Pipeline> {
        let unwrap = |v1::ForwardRequest { request, users_revision, user_hash, response_bytes_max }| {
            (request.unwrap_or_default(), ForwardTerms { users_revision, user_hash, response_bytes_max })
        };
        let request = request.map(|calls| calls.map_ok(unwrap).boxed());
        let api = entry::Api { node: self.node.clone() };
        respond(Pipeline::new(api, self.metrics.clone(), pipeline::Service::Peer, request))
    }

    async fn propose(&self, request: Request<v1::ProposeRequest>) -> RpcResult<v1::ProposeResponse> {
        let limit = Clock::of(&request).unary();
        let v1::ProposeRequest {
            cluster_id,
            group,
            command,
            request_id,
            known_revision,
            users_revision,
            user_hash,
        } = request.into_inner();
        let proposed = async {
            self.node.grpc_peers.check_users_revision(users_revision)?;
            let attempt = Attempt::from_wire(&request_id, known_revision)?;
            self.node.router.peer_propose(&cluster_id, GroupId(group), command, attempt, limit.node).await
        };
        let proposed = forwarded_for(user_hash, proposed);
        respond(limit.write(proposed).await.map(|answer| v1::ProposeResponse { answer }))
    }

    async fn read_keys(&self, request: Request<v1::ReadKeysRequest>) -> RpcResult<v1::ReadKeysResponse> {
        let (limit, origin) = (Clock::of(&request).unary(), Origin::of(&request).clone());
        let v1::ReadKeysRequest { cluster_id, keys, stale, users_revision, user_hash, response_bytes_max } =
            request.into_inner();
        let origin = Origin { allowance: Allowance(response_bytes_max), ..origin };
        let read = async {
            self.node.grpc_peers.check_users_revision(users_revision)?;
            let consistency = freshness(stale);
            // The node that received the call from the client has already checked the client's rights.
            entry::check_keys(&keys, &Caller::Node)?;
            let found =
                self.node.router.peer_read_keys(&cluster_id, keys.clone(), consistency, limit.node).await?;
            let records = keys
                .into_iter()
                .zip(found)
                .map(|(key, found)| v1::FoundRecord { record: found.map(|record| record.to_wire(key)) });
            Ok(v1::ReadKeysResponse { records: records.collect() })
        };
        let read = forwarded_for(user_hash, read);
        respond(match origin.allowance {
            Allowance::UNLIMITED => limit.read(origin.count_records(read)).await,
            _ => limit.read(origin.check_record(read)).await,
        })
    }

    async fn read_range(&self, request: Request<v1::ReadRangeRequest>) -> RpcResult<v1::ReadRangeResponse> {
        let limit = Clock::of(&request).unary();
        let request = request.into_inner();
        let user_hash = request.user_hash;
        let read = async {
            self.node.grpc_peers.check_users_revision(request.users_revision)?;
            let consistency = freshness(request.stale);
            let cluster_id = request.cluster_id.clone();
            let (partitions, query) = validate::partial_scan(request, consistency)?;
            self.node.router.peer_read_range(&cluster_id, &partitions, &query, limit.node).await
        };
        respond(limit.read(forwarded_for(user_hash, read)).await.map(|page| v1::ReadRangeResponse {
            records: page.records.into_iter().map(|(key, record)| record.to_wire(key)).collect(),
            more: page.more,
        }))
    }

    async fn run_txn(&self, request: Request<v1::RunTxnRequest>) -> RpcResult<v1::TxnResponse> {
        let limit = Clock::of(&request).unary();
        let origin = Origin::of(&request).clone();
        let v1::RunTxnRequest { cluster_id, txn, users_revision, user_hash, response_bytes_max } =
            request.into_inner();
        let origin = Origin { is_forwarded: true, allowance: Allowance(response_bytes_max), ..origin };
        let ran = async {
            self.node.view.check_cluster_id(&cluster_id)?;
            self.node.grpc_peers.check_users_revision(users_revision)?;
            let txn = crate::kv::Txn::from_wire(txn.unwrap_or_default())?;
            entry::Api { node: self.node.clone() }.execute(&origin, txn, limit).await.result
        };
        respond(forwarded_for(user_hash, ran).await)
    }

    async fn run_step(&self, request: Request<v1::RunStepRequest>) -> RpcResult<v1::RunStepResponse> {
        let limit = Clock::of(&request).unary();
        let v1::RunStepRequest { cluster_id, partition, step, user_hash } = request.into_inner();
        let ran = async {
            let step = decode("step", &step)
                .map_err(|error| Error::new(Reason::InvalidArgument, error.to_string()))?;
            self.node.router.peer_step(&cluster_id, PartitionId(partition), step, limit.node).await
        };
        let answer = limit.write(forwarded_for(user_hash, ran)).await;
        respond(answer.map(|answer| v1::RunStepResponse { answer: encode(&answer) }))
    }

    async fn read_feed(&self, request: Request<v1::ReadFeedRequest>) -> RpcResult<v1::ReadFeedResponse> {
        let limit = Clock::of(&request).unary();
        let mut request = request.into_inner();
        let read = async {
            let cluster_id = std::mem::take(&mut request.cluster_id);
            let users_revision = request.users_revision;
            let response = self.node.router.peer_feed(&cluster_id, request.try_into()?, limit.node).await?;
            // Check this last, because a token may have been revoked while the call was waiting.
            self.node.grpc_peers.check_users_revision(users_revision)?;
            Ok(response.into())
        };
        respond(limit.read(read).await)
    }

    async fn read_backfill(&self, request: Request<v1::ReadBackfillRequest>) -> RpcResult<v1::FeedRead> {
        let request = request.get_ref();
        respond(self.node.router.peer_backfill(&request.cluster_id, request.into()).map(v1::FeedRead::from))
    }

    async fn cut_partition(
        &self,
        request: Request<v1::CutPartitionRequest>,
    ) -> RpcResult<v1::PartitionState> {
        let limit = Clock::of(&request).unary();
        let request = request.get_ref();
        let round = async {
            let state =
                self.node.router.peer_cut(&request.cluster_id, request.try_into()?, limit.node).await?;
            self.node.grpc_peers.check_users_revision(request.users_revision)?;
            Ok(state)
        };
        respond(limit.read(round).await)
    }

    async fn membership(&self, request: Request<v1::MembershipRequest>) -> RpcResult<v1::MembershipResponse> {
        let limit = Clock::of(&request).unary();
        let v1::MembershipRequest { cluster_id, group } = request.into_inner();
        let membership = self.node.replicas.peer_membership(&cluster_id, GroupId(group), limit.node);
        respond(limit.read(membership).await.map(|confirmed| v1::MembershipResponse {
            members: confirmed.members.into_iter().map(|replica| replica.0).collect(),
            term: confirmed.term,
            index: confirmed.index,
        }))
    }

    async fn hash_at(&self, request: Request<v1::HashAtRequest>) -> RpcResult<v1::HashAtResponse> {
        let limit = Clock::of(&request).unary();
        respond(limit.read(self.node.integrity.peer_hash_at(request.into_inner(), limit.node)).await)
    }

    async fn compare_partition(
        &self,
        request: Request<v1::ComparePartitionRequest>,
    ) -> RpcResult<v1::Comparison> {
        let limit = Clock::of(&request).unary();
        let v1::ComparePartitionRequest { cluster_id, partition } = request.into_inner();
        respond(
            limit
                .read(self.node.integrity.peer_compare(&cluster_id, PartitionId(partition), limit.node))
                .await,
        )
    }

    async fn accept_loss_here(
        &self,
        request: Request<v1::AcceptLossHereRequest>,
    ) -> RpcResult<v1::AcceptLossResponse> {
        respond(self.node.membership.accept_loss_here(&request.get_ref().cluster_id).await)
    }

    async fn scrub_here(&self, request: Request<v1::ScrubHereRequest>) -> RpcResult<v1::ScrubHereResponse> {
        let started = self.node.integrity.peer_scrub(&request.get_ref().cluster_id);
        respond(started.map(|()| v1::ScrubHereResponse {}))
    }

    async fn compact_here(
        &self,
        request: Request<v1::CompactHereRequest>,
    ) -> RpcResult<v1::CompactHereResponse> {
        let started = self.node.compaction.peer_compact(&request.get_ref().cluster_id);
        respond(started.map(|()| v1::CompactHereResponse {}))
    }

    async fn describe(&self, request: Request<v1::DescribeRequest>) -> RpcResult<v1::DescribeResponse> {
        let Node { status, changes, .. } = &*self.node;
        let described = status.peer_describe(&request.get_ref().cluster_id);
        respond(described.map(|it| v1::DescribeResponse {
            moves: changes.led_moves(),
            stuck_partitions: changes.stuck_partitions(),
            ..it
        }))
    }
}
