//! Configures openraft's types for RushKV, and converts between openraft's types and ours.

use std::fmt;

use bytes::Bytes;
use rushkv_base::types::LogId;

use super::requests::RequestId;

openraft::declare_raft_types!(
    /// Commands and replies are raw bytes. The standard leader id allows only one leader per term, so a log id consists
    /// of a term and an index. `Node` is empty because node addresses are stored in group 0.
    pub TypeConfig:
        D = Command,
        R = Reply,
        NodeId = u64,
        Node = (),
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = super::runtime::Runtime,
);

pub(crate) type RaftLogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type Payload = openraft::EntryPayload<Command, Membership>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, ()>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// A replicated command for the group's [`super::Machine`].
#[derive(Clone, PartialEq, Eq)]
pub struct Command {
    /// The [partition time](super::clock) in milliseconds at which the leader proposed the command. Only commands that
    /// depend on the time have a stamp.
    pub stamp: Option<u64>,
    /// Set if the client may send the command again.
    pub request: Option<RequestId>,
    pub bytes: Bytes,
}

/// The state machine's reply to a command.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Reply(pub Bytes);

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({} bytes)", self.bytes.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reply({} bytes)", self.0.len())
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Converts an openraft log id to a [`LogId`].
pub(crate) fn log_id(id: &RaftLogId) -> LogId {
    LogId { term: id.leader_id.term, index: id.index }
}

/// Converts a [`LogId`] to an openraft log id.
pub(crate) fn raft_log_id(id: LogId) -> RaftLogId {
    RaftLogId { leader_id: id.term.into(), index: id.index }
}
