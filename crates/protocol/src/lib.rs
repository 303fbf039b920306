//! What RushKV's server, client and tools have to agree on: messages, errors, limits, key hashing, the meaning of a
//! write, and how to connect.
//!
//! Applications use `rushkv-client`, which exports the types that they need. Everything else here may change in any
//! release. Code that only one side uses belongs to that side.

// Messages and their meaning.
pub mod error;
mod etag;
pub mod keys;
pub mod limits;
pub mod multiplexer;
pub mod partitioning;
pub mod proto;
pub mod txn;
pub mod types;
mod values;
pub mod write;

// Calls. Nodes make them, too, when they forward a request.
pub mod address;
pub mod backoff;
pub mod pipeline;
pub mod rpc;
pub mod safe_retries;

// Credentials.
pub mod cluster_url;
#[cfg(feature = "secret")]
pub mod secret;
#[cfg_attr(not(feature = "tls"), path = "tls_disabled.rs")]
pub mod tls;
pub mod token;
mod trust;

// Helpers that all programs must use in the same way.
pub mod hex;
pub mod input;
pub mod pattern;
#[cfg(feature = "secret")]
pub mod private_file;
pub mod random;
pub mod shell;
pub mod units;

pub use etag::Etag;
pub use keys::Keys;
pub use trust::Trust;
pub use txn::{Condition, Op, OpResult, Txn, TxnOutcome};
pub use values::{
    Precondition, PutOptions, Record, STANDBY_FOLLOWS, STANDBY_IS_PROMOTED, WatchOptions, exclusions,
    prefix_end, removed,
};
pub use write::{Action, Outcome, Write};
