//! The limits on what a call can occupy. Each call has a [`Call`]: its deadline, its user, and the memory for its response.
//!
//! There are two ways to get something. A call **reserves** it, and is refused if its share has no room. Or it **waits for
//! its turn** in the queue of its user. Both fail with `Overloaded`, before the call has had an effect.
//!
//! | what | way | module |
//! |---|---|---|
//! | connections, calls in flight, and memory for requests and responses | reserve | [`fair_share`] |
//! | calls that wait for one partition on another node | reserve | [`forward_limit`] |
//! | proposals in a Raft group, and partitions that watches span | reserve | [`fair_limit`](crate::fair_limit), because Raft is a lower layer |
//! | expensive work, pages of scans, and streams to another node | wait for a turn | [`work`] |
//! | large responses from another node | wait for a turn | [`allowance`] |
//!
//! [`memory`] gives each pool its size, and [`disk_space`] refuses writes before the disk is full.
//!
//! The pools are separate, because a call that holds a part of one can wait for another. Raft's messages use none of them.
//! A node's own requests, such as the steps that end a transaction, have their own connection and share.

pub mod allowance;
mod call;
pub mod deadline;
pub mod disk_space;
pub mod fair_share;
pub mod forward_limit;
pub mod memory;
pub mod refusal_log;
pub mod work;

pub use call::{Call, User, UserHash, hash_of};
