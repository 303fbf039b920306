//! Carries requests over gRPC. Clients' calls for single keys and the steps of transactions share pipelines. All others
//! have a stream of their own, which costs about as much as a get.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Network, Properties};
use crate::budget::forward_limit::Lane;
use crate::budget::work::{self, WorkBudget};
use crate::budget::{Call, User};
use crate::error::{Result, refused};
use crate::limits::{DECODE_BYTES_MAX, FEED_RESPONSE_BYTES_MAX, FORWARDED_STREAMS_MAX};
use crate::proto::v1::peer_client::PeerClient;
use crate::proto::v1::{PeerCall, PeerReply};
use crate::replicas::Local;
use crate::transport::{self, GatedChannel, Impairments, Kind, Limit, Traffic, Transport, UsersRevision};
use crate::types::NodeId;
use crate::view::ClusterView;

/// Timeout for sending a request. If it expires, the request is withdrawn, because there is probably no connection.
const SEND_TIMEOUT: Duration = Duration::from_millis(500);

/// The other node's deadline is earlier than this node's by this much, so that its response arrives in time.
const MARGIN: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct GrpcNetwork {
    view: Arc<ClusterView>,
    transport: Arc<Transport>,
    /// The streams of each connection for clients. HTTP/2 alone would make all users wait behind the busiest one.
    streams: Mutex<BTreeMap<(NodeId, Traffic), Arc<WorkBudget>>>,
}

impl Network for GrpcNetwork {
    fn is_connected(&self, node: NodeId) -> bool {
        self.transport.is_connected(node)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        self.transport.address(node)
    }

    fn impairments(&self) -> &Impairments {
        self.transport.impairments()
    }

    fn users_revision(&self) -> &UsersRevision {
        self.transport.users_revision()
    }

    fn send<'a>(
        &'a self,
        node: NodeId,
        request: Bytes,
        Properties { kind, lane, .. }: Properties,
        call: &'a Call,
    ) -> BoxFuture<'a, Result<PeerReply>> {
        Box::pin(async move {
            if !self.transport.may_forward() {
                let name = self.view.name();
                return Err(refused(format!(
                    "no other member has accepted the data directory of node \"{name}\" yet"
                )));
            }
            let traffic = match (&call.user, lane) {
                (User::Node, _) => Traffic::Own,
                (_, Lane::Step | Lane::LongStep) => Traffic::Steps,
                (_, Lane::SingleKey | Lane::Batch) => Traffic::Calls,
            };
            if matches!((traffic, lane), (Traffic::Calls, Lane::SingleKey) | (_, Lane::Step))
                && let Some(pending) = self.transport.forward(node, traffic, &request, timeout_of(call))
                && let Some(result) = pending.response(kind, SEND_TIMEOUT, call.deadline).await
            {
                return result.map_err(|failed| failed.error);
            }
            // Box this future, so that the many calls that use the pipeline don't reserve memory for it.
            Box::pin(self.send_on_stream(node, traffic, request, kind, call)).await
        })
    }
}

impl GrpcNetwork {
    pub fn new(local: &Local, transport: Arc<Transport>) -> GrpcNetwork {
        GrpcNetwork { view: local.view.clone(), transport, streams: Mutex::default() }
    }

    async fn send_on_stream(
        &self,
        node: NodeId,
        traffic: Traffic,
        request: Bytes,
        kind: Kind,
        call: &Call,
    ) -> Result<PeerReply> {
        let _turn = match traffic {
            Traffic::Own => None,
            Traffic::Calls | Traffic::Steps => {
                let new = || WorkBudget::new(FORWARDED_STREAMS_MAX);
                let streams = self.streams.lock().entry((node, traffic)).or_insert_with(new).clone();
                // The streams may be stuck at a node that no longer leads, so let the router choose again.
                let waiting = call.until(Instant::now() + SEND_TIMEOUT);
                Some(streams.wait_for_turn(work::Kind::Forward, 1, &waiting).await.map_err(refused)?)
            }
        };
        let channel =
            self.transport.channel(node, traffic).ok_or_else(|| refused("its address is unknown"))?;
        let limit =
            Limit { grpc_timeout: timeout_of(call), send_timeout: SEND_TIMEOUT, deadline: call.deadline };
        let mut request = tonic::Request::new(PeerCall { request, ..PeerCall::default() });
        request.metadata_mut().insert(transport::NODE, node.0.into());
        let send = |channel, request| async move {
            let peer = PeerClient::new(channel).max_encoding_message_size(DECODE_BYTES_MAX);
            peer.max_decoding_message_size(FEED_RESPONSE_BYTES_MAX).call(request).await
        };
        let reply = transport::attempt(kind, GatedChannel(channel), request, limit, &send).await;
        reply.map(tonic::Response::into_inner).map_err(|failed| failed.error)
    }
}

fn timeout_of(call: &Call) -> Duration {
    call.deadline.saturating_duration_since(Instant::now()).saturating_sub(MARGIN)
}
