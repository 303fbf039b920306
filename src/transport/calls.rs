//! The connections and the pipelines for calls that don't carry Raft messages.

use bytes::Bytes;
use rushkv_protocol::pipeline::{Requests, Service};
use tonic::{Request, Response, Status, Streaming};

use super::GatedChannel;
use crate::limits::DECODE_BYTES_MAX;
use crate::proto::v1::peer_client::PeerClient;
use crate::proto::v1::peer_reply::Outcome;
use crate::proto::v1::{PeerCall, PeerReply};

/// The calls that share a connection. Each kind can wait for the next one, so it must not use up its streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// The calls of clients.
    Calls,
    /// The steps of their transactions that take locks, or wait for them.
    Steps,
    /// The node's own requests, such as the steps that release locks.
    Own,
}

/// `Peer.Forward`.
#[derive(Debug, Default)]
pub struct Forward;

impl Service for Forward {
    type Call = Bytes;
    type Request = PeerCall;
    type Response = PeerReply;

    fn request(id: u64, timeout_ms: u32, request: Bytes) -> PeerCall {
        PeerCall { id, timeout_ms, request }
    }

    fn id(reply: &PeerReply) -> u64 {
        reply.id
    }

    fn is_last(reply: &PeerReply) -> bool {
        matches!(reply.outcome, Some(Outcome::Closed(_)))
    }

    async fn open(
        channel: GatedChannel,
        requests: Request<Requests<Forward>>,
    ) -> Result<Response<Streaming<PeerReply>>, Status> {
        PeerClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX).forward(requests).await
    }
}
