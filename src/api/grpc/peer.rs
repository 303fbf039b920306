//! The `rushkv.v1.Peer` service: calls between nodes. A thin adapter for the node.

use std::sync::Arc;

use tonic::{Code, Request, Response, Streaming};

use super::pipeline::{BufferedResponse, Calls, Pipeline, Started};
use super::{NodeService, RpcResult, respond};
use crate::api::admission::origin::Origin;
use crate::api::deadline::Clock;
use crate::error::{Error, Reason, Result};
use crate::limits::CALL_BYTES;
use crate::peer::reply::{to_reply, with_waits};
use crate::proto::v1;
use crate::proto::v1::peer_server::Peer;
use crate::waits::Waits;

fn missing(what: &str) -> Error {
    Error::new(Reason::InvalidArgument, format!("the request has no {what}"))
}

#[tonic::async_trait]
impl Peer for NodeService {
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

    type ForwardStream = Pipeline<v1::PeerReply>;

    async fn forward(&self, request: Request<Streaming<v1::PeerCall>>) -> RpcResult<Self::ForwardStream> {
        respond(Pipeline::new(self.clone(), request))
    }

    async fn call(&self, request: Request<v1::PeerCall>) -> RpcResult<v1::PeerReply> {
        let deadlines = Clock::of(&request).unary();
        let Origin { share, grants, .. } = Origin::of(&request).clone();
        // From now on, the request counts towards the share of its user.
        grants.bytes.shrink_to(CALL_BYTES);
        let node = &*self.node;
        let waits = Arc::<Waits>::default();
        match node.router.serve(request.into_inner().request, &share, deadlines, waits.clone(), node).await {
            Ok((response, memory)) => {
                grants.response.get_or_init(|| memory);
                Ok(Response::new(with_waits(to_reply(0, Ok(response)), &waits)))
            }
            Err(error) => {
                let code = error.reason.row().grpc;
                let mut response = Response::new(with_waits(to_reply(0, Err(error)), &waits));
                response.extensions_mut().insert(FailedWith(code));
                Ok(response)
            }
        }
    }

    async fn accept_loss_here(
        &self,
        request: Request<v1::AcceptLossHereRequest>,
    ) -> RpcResult<v1::AcceptLossResponse> {
        let v1::AcceptLossHereRequest { cluster_id, lost_nodes } = request.get_ref();
        respond(self.node.membership.accept_loss_here(cluster_id, lost_nodes).await)
    }
}

/// Marks a response whose message contains an error, for the metrics.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct FailedWith(pub Code);

impl Calls for NodeService {
    type Request = v1::PeerCall;
    type Response = v1::PeerReply;
    const IS_FORWARDED: bool = true;

    fn id(request: &v1::PeerCall) -> u64 {
        request.id
    }

    fn closed(id: u64) -> v1::PeerReply {
        v1::PeerReply { id, outcome: Some(v1::peer_reply::Outcome::Closed(true)), ..Default::default() }
    }

    fn start(
        &self,
        request: v1::PeerCall,
        received: usize,
        origin: &Origin,
        is_open: Result<()>,
    ) -> Started<v1::PeerReply> {
        let v1::PeerCall { id, timeout_ms, request } = request;
        let bytes = request.len().max(received);
        let mut counted = self.metrics.call("/rushkv.v1.Peer/Call");
        let deadlines = Clock::with_timeout_ms(timeout_ms).unary();
        let node = self.node.clone();
        let share = origin.share.clone();
        let call = async move {
            let waits = Arc::<Waits>::default();
            let served = match is_open {
                Ok(()) => node.router.serve(request, &share, deadlines, waits.clone(), &*node).await,
                Err(error) => Err(error),
            };
            counted.answered(served.as_ref().map_or_else(|error| error.reason.row().grpc, |_| Code::Ok));
            match served {
                Ok((response, _grant)) => {
                    BufferedResponse { response: with_waits(to_reply(id, Ok(response)), &waits), _grant }
                }
                Err(error) => {
                    BufferedResponse::unchecked(with_waits(to_reply(id, Err(error)), &waits), &share)
                }
            }
        };
        Started { bytes, call: Ok(Box::pin(call)) }
    }
}
