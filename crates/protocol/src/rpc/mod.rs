//! Building blocks for gRPC calls: connections, single attempts and leader hints. Nodes also use them to call each
//! other.

mod attempt;
pub mod dns;
mod known_revision;
mod leader_hint;
mod send_tracking;

pub use attempt::{Failed, HAS_HINT, Kind, Limit, TlsMismatch, attempt, judge, late};
pub use dns::resolve;
pub use known_revision::KnownRevision;
pub use leader_hint::{CLUSTER, EPOCH, LEADER, Leader, NODE, PARTITION, REQUESTED_CLUSTER};
pub use send_tracking::{Gate, GatedChannel};

use crate::limits;
use crate::proto::v1::kv_client::KvClient;

/// Returns a client of the service `Kv` with RushKV's limits on messages.
pub fn kv_client(channel: GatedChannel) -> KvClient<GatedChannel> {
    KvClient::new(channel)
        .max_decoding_message_size(limits::DECODE_BYTES_MAX)
        .max_encoding_message_size(limits::DECODE_BYTES_MAX)
}
