//! Histories of client requests, and a linearizability checker: could a single store without failures have returned the
//! same responses?
//!
//! Linearizability is local (Herlihy and Wing, 1990): a history is linearizable if and only if the history of each key
//! is. [`check`] therefore splits a history by key, and [`search`](linearizability::search) checks one key.

mod linearizability;
mod model;
mod recorder;
mod report;
mod tagged;
#[cfg(test)]
mod tests;

pub use model::{Answer, Call, Condition};
pub use recorder::{InFlight, Recorder};
pub use report::{Report, Violation, check};
pub use tagged::TagHistory;

/// A request from a client for one key, with its response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// The client, which sends one request at a time.
    pub client: u32,
    pub call: Call,
    pub answer: Answer,
    /// Nanoseconds on a monotonic clock that all operations of a history share.
    pub invoked_ns: u64,
    /// Never less than `invoked_ns`. Ignored if the answer is [`Answer::Unknown`]: such an operation may take effect at
    /// any later time.
    pub answered_ns: u64,
}
