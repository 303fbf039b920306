//! Keeps a node from acting on state that is no longer the cluster's. `docs/decisions/lost-state.md` explains the design.
//!
//! | what has happened | the node is | module |
//! |---|---|---|
//! | It was removed. | removed | [`standing`] finds out, and `rejoin` ends it |
//! | It belongs to a second cluster. | fenced | [`standing`] |
//! | It runs on an old copy of a member that has another address. | outdated | [`outdated`] |
//! | A leader of group 0 contradicts what it has applied. | contradicted | [`outdated`] |
//! | It may have forgotten votes or entries. | a member with doubtful replicas | [`witness`] and [`doubts`] |
//!
//! The first four are its `view::Exclusions`. Lower layers need two parts, too, so these are elsewhere: [`crate::lineage`] has
//! the history of data directories, and `crates/raft/src/doubt/` restricts a doubtful replica.

pub mod doubts;
pub mod outdated;
mod rejoin;
pub mod standing;
pub mod witness;
