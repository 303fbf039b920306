//! Building blocks for gRPC calls: connections, single attempts and leader hints. Nodes also use them to call each
//! other.

mod attempt;
pub(crate) mod dns;
mod known_revision;
mod leader_hint;
mod send_tracking;

pub use attempt::{Failed, HAS_HINT, Kind, Limit, TlsMismatch, attempt, judge, late};
pub use dns::{addresses, connect, connect_lazy, resolve};
pub use known_revision::KnownRevision;
pub use leader_hint::{CLUSTER, EPOCH, FORWARDED, LEADER, Leader, NODE, PARTITION, REQUESTED_CLUSTER};
pub use send_tracking::{Gate, GatedChannel};
