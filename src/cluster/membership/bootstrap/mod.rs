//! Cluster bootstrap: a node without a cluster creates one with its peers, or joins theirs.

pub(crate) mod create;
mod init;
pub(crate) mod intent;
pub(crate) mod join;
pub(crate) mod peer_check;
pub(crate) mod plan;
pub(crate) mod standalone;
pub(crate) mod standalone_accept;
