//! The replicated log: stores openraft's entries in the write-ahead log, and determines how long they are kept.

pub(super) mod retention;
pub(super) mod storage;
