//! The replicated state of a RushKV cluster, and the commands that change it. This crate is a part of the server, and its
//! interface may change in any release.
//!
//! | module | contents | start at |
//! |---|---|---|
//! | [`kv`] | the state machine of a partition: records, expiry, transactions and the feed of changes | [`kv::Command`] |
//! | [`meta`] | the state machine of group 0: members, placement, settings and users | [`meta::State`] |
//! | [`placement`] | pure functions that assign replicas to nodes | [`placement::place`] |
//! | [`access`] | the rules of users, and the right that each method requires | [`access::Rules`] |
//!
//! Both state machines implement [`rushkv_raft::Machine`], and neither imports the other. A command takes this way:
//!
//! ```text
//! encode_command -> Group::propose -> Machine::apply, on every replica -> decode_response
//! ```
//!
//! Reads don't pass through the log. For a partition, call a function such as [`kv::get_current`] on the space that
//! [`rushkv_raft::Group::read`] returns. Group 0 publishes its whole [`meta::State`] after each change.
//!
//! # Changing a command
//!
//! - All replicas must compute the same result. Don't use a clock, random numbers or the order of a hash map.
//! - Logs store commands by the position of their variants and fields, so add new variants at the end. Snapshot tests
//!   pin the bytes.
//! - Older nodes can't decode a new command, so it needs a new cluster version.
//!
//! Nothing here calls another node. The tests apply commands directly, with the helpers in `rushkv_raft::testing`.

pub mod access;
pub mod kv;
pub mod meta;
pub mod placement;
