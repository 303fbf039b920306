//! Replicates commands with Raft. This is the only crate that uses openraft. It is a part of the RushKV server, and its
//! interface may change in any release.
//!
//! A [`Group`] replicates the commands of a [`Machine`]. The group's log is part of the node's write-ahead log, and its
//! state is stored in a [`Keyspace`] of the node's storage engine. [`Store`] holds the state that all groups on a node
//! share. This crate does not interpret commands or records.
//!
//! The replicas of a group send messages through a [`Carrier`], which the node provides, and receive them through
//! [`Group::receive`]. `network/message.rs` encodes the messages.
//!
//! ```text
//! propose -> [batch] -> core -> LogStore -> wal: fsync -> commit -> StateMachine -> Machine -> engine -> response
//! entries -> network: pipelined per replica -> Carrier ... receive -> core -> LogStore -> wal -> response
//! read    -> [batch] -> voters confirm the leader -> Keyspace
//! ```
//!
//! | to | use |
//! |---|---|
//! | create and start a replica | [`create_log`], [`Group::open`] |
//! | write | [`Group::propose`]; [`Group::propose_request`] if a client may repeat the write |
//! | read linearizably | [`Group::read`] |
//! | learn whether a replica may vote or serve | [`Group::condition`] |
//! | move a replica | [`Group::add_learner`], [`Group::change_voters`], [`Group::remove`] |
//! | stop or delete a replica | [`Group::shutdown`], [`Group::destroy`] |
//! | recover without a majority | [`survivors`], [`become_only_voter`] |
//! | convert stored data | [`migration`] |
//!
//! The tests run whole groups within one process: `tests/cluster.rs` connects their replicas without sockets.

mod clock;
mod codec;
mod doubt;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod gate;
mod group;
mod log;
mod metrics;
pub mod migration;
mod network;
mod procedure;
mod recovery;
mod requests;
mod runtime;
mod state;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod types;

pub use clock::Clock;
pub use doubt::{Doubts, StoredDoubts};
pub use gate::{Admission, Demand, Footprint, Gate, Link, Needs, Queued, Stage};
pub use group::condition::{Condition, Disposal, Log, Objection, Records, Service, Vote};
pub use group::creation::create_log;
pub use group::destroy::complete_deletions;
pub use group::membership::{MembershipError, Removed};
pub use group::startup::has_lost_entries;
pub use group::status::{Changes, Role, Status};
pub use group::{Group, OpenError, ProposeError, ReadError};
pub use metrics::Metrics;
pub use network::carrier::{Carrier, CarrierError, Class, Inbox, NoPeers, Route};
pub use network::message::{encode_report_request, needed_protocol};
pub use network::snapshot_send::Transfer;
pub use procedure::{Overlay, Procedure};
pub use recovery::{Survivor, become_only_voter, forget, load, survivors};
pub use requests::{Recalled, Request, RequestId, checksum};
pub use state::engine_rebuild::{RebuildReport, is_due as rebuild_reason, rebuild};
pub use state::keyspace::{Keyspace, KeyspaceId, KeyspaceView};
pub use state::machine::{ApplyBatch, Key, Machine, StateError};
pub use state::readers::Readers;
pub use state::replica_store::{Store, StoreError, has_damage};
pub use state::salvage::{SalvagedKeyspace, has_intact_state, salvaged_keyspaces, strip_range};

/// What openraft may log. Otherwise, it would log five warnings per second for each group while a peer is down, whereas
/// `transport` reports the lost connection once. `raft_inner` only repeats errors that it returns, such as that of each
/// write that a stop interrupts.
pub const LOG_FILTER: &str = "openraft=error,openraft::raft::raft_inner=off";
