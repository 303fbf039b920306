//! The router's only way to other nodes. A node has gRPC behind it, and the simulation has its own network.

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::budget::allowance::Allowance;
use crate::budget::current_user::UserHash;
use crate::error::Result;
use crate::kv::feed::Read;
use crate::kv::txn::steps::{Answer, Step};
use crate::kv::{Outcome, Record, Txn, Write};
use crate::meta::Generations;
use crate::proto::v1;
use crate::replicas::Confirmed;
use crate::request::{
    Attempt, BackfillRequest, Consistency, CutRequest, Deadline, FeedRequest, FeedResponse, ScanPage,
    ScanQuery,
};
use crate::transport::Kind;
use crate::types::{GroupId, NodeId, PartitionId};

/// Where a call goes, and on which terms.
#[derive(Debug, Clone, Copy)]
pub struct Hop {
    pub node: NodeId,
    /// The revision of the users that the call was authorized with, or 0 if it needs no token.
    pub users_revision: u64,
    /// Whose turn the call waits for if it is expensive.
    pub user_hash: UserHash,
    /// Only gets, and transactions that only read, may have a limited one.
    pub allowance: Allowance,
    pub deadline: Deadline,
}

impl Hop {
    /// Returns the terms of a call that needs no token.
    pub fn new(node: NodeId, deadline: Deadline) -> Hop {
        Hop { node, users_revision: 0, user_hash: 0, allowance: Allowance::UNLIMITED, deadline }
    }
}

/// Makes single attempts at calls on other nodes, which execute or refuse them, and never forward them again.
///
/// The error of a write or a proposal must tell whether it can have taken effect. It has the reason
/// [`Unavailable`](crate::error::Reason::Unavailable) only if the call was not sent, or was refused, because the router
/// then repeats it. Once a call may have arrived, a lost response is
/// [`OutcomeUnknown`](crate::error::Reason::OutcomeUnknown).
pub trait Peers: std::fmt::Debug + Send + Sync {
    fn is_connected(&self, node: NodeId) -> bool;

    /// Returns the `host:port` of a node, for clients.
    fn address(&self, node: NodeId) -> Option<String>;

    /// Sends a single write on a stream that many calls share. Returns `None` if it was not sent, and has to be
    /// [proposed](Peers::propose) instead.
    fn write<'a>(
        &'a self,
        hop: Hop,
        write: &'a Write,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'a, Result<Option<Outcome>>>;

    /// Proposes an encoded command, and returns the encoded response.
    fn propose(
        &self,
        hop: Hop,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'_, Result<Bytes>>;

    /// Reads keys in order, as many as fit into a message.
    fn read(
        &self,
        hop: Hop,
        keys: Vec<Bytes>,
        consistency: Consistency,
    ) -> BoxFuture<'_, Result<Vec<Option<Record>>>>;

    /// Reads one page from these partitions.
    fn scan<'a>(
        &'a self,
        hop: Hop,
        partitions: &'a Generations,
        query: &'a ScanQuery,
    ) -> BoxFuture<'a, Result<ScanPage>>;

    /// Runs a transaction.
    fn txn<'a>(
        &'a self,
        hop: Hop,
        txn: &'a Txn,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'a, Result<v1::TxnResponse>>;

    /// Runs a step of a transaction in a partition that the node leads.
    fn step<'a>(&'a self, hop: Hop, partition: PartitionId, step: &'a Step) -> BoxFuture<'a, Result<Answer>>;

    /// Reads the feed of a partition that the node leads.
    fn feed(&self, hop: Hop, request: FeedRequest) -> BoxFuture<'_, Result<FeedResponse>>;

    /// Reads the ring of any replica on the node.
    fn backfill(
        &self,
        node: NodeId,
        request: BackfillRequest,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Read>>;

    /// Runs one round of a cut in a partition that the node leads.
    fn cut(&self, hop: Hop, request: CutRequest) -> BoxFuture<'_, Result<v1::PartitionState>>;

    /// Requests a node's description of itself and of the partitions that it leads.
    fn describe(&self, node: NodeId, deadline: Deadline) -> BoxFuture<'_, Result<v1::DescribeResponse>>;

    /// Requests the members of a group from its leader.
    fn membership(
        &self,
        node: NodeId,
        group: GroupId,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Confirmed>>;
}

/// Returns whether a lost response to a transaction leaves its outcome unknown.
pub fn kind_of(txn: &Txn) -> Kind {
    if txn.is_read_only() { Kind::Read } else { Kind::Write }
}

/// Returns whether a step must not be repeated after a lost response. A second Prepare would wait for the lock of the first, or
/// commit again after its Finish.
pub fn kind_of_step(step: &Step) -> Kind {
    if matches!(step, Step::Prepare(_)) { Kind::Write } else { Kind::Read }
}
