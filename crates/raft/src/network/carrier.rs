//! The interface between consensus and the network. The network carries messages between replicas, but does not
//! interpret them.
//!
//! The `raft` module encodes and decodes the messages, but does not know how they are delivered. The implementation of
//! [`Carrier`] manages the addresses, connections and queues.

use std::fmt;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use rushkv_base::types::{GroupId, ReplicaId};

/// The sender and the receiver of a message within a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Route {
    pub group: GroupId,
    pub from: ReplicaId,
    pub to: ReplicaId,
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} -> {}", self.group, self.from, self.to)
    }
}

/// The class of a message. Each class has its own connection to each node, so that heartbeats never wait behind large
/// messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Class {
    /// Votes, heartbeats, leadership transfers and other short messages.
    Control,
    /// Log entries.
    Append,
    /// Snapshots.
    Snapshot,
    /// Messages with which a node tests its links. Replicas neither send nor receive them.
    Probe,
}

/// Why there is no response to a message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CarrierError {
    /// The message was not sent, because there is no connection, or because the queue to the node is full.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The connection broke before the response arrived. The message may have been delivered.
    #[error("no response: {0}")]
    Broken(String),
    /// The receiver rejected the message, because it has no such replica, or because the replica can't respond.
    #[error("rejected: {0}")]
    Refused(String),
}

/// Sends messages to replicas on other nodes.
pub trait Carrier: fmt::Debug + Send + Sync + 'static {
    /// Sends a message, without blocking. If the queue is full, the message is rejected. The returned future resolves
    /// to the response.
    ///
    /// Messages of the same class to the same node are delivered in the order of the calls, or not at all. After a
    /// [`CarrierError::Broken`], messages from the broken connection are never delivered after messages from the next
    /// connection. Responses may arrive in any order.
    ///
    /// There is no timeout. To stop waiting, drop the future. This does not cancel the message.
    fn send(
        &self,
        route: Route,
        class: Class,
        message: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, CarrierError>>;

    /// Returns a future that waits until the queue has room, or `None` if it has room now. All groups share the queue
    /// to a node, so senders of large messages call this before they send the next one. The wait also ends when the
    /// connection breaks or stalls. It may include a pause that limits the rate of messages.
    fn wait_for_room(&self, _route: Route, _class: Class) -> Option<BoxFuture<'static, ()>> {
        None
    }
}

/// Receives the messages that arrive at this node.
pub trait Inbox: fmt::Debug + Send + Sync + 'static {
    /// Handles a message, without blocking. This is called for each message in the order of arrival. The returned
    /// future resolves to the response, or to the reason why there is no response.
    fn receive(
        &self,
        route: Route,
        class: Class,
        message: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, String>>;
}

/// A [`Carrier`] for nodes without peers. Every call fails.
#[derive(Debug)]
pub struct NoPeers;

impl Carrier for NoPeers {
    fn send(&self, route: Route, _: Class, _: Bytes) -> BoxFuture<'static, Result<Bytes, CarrierError>> {
        let error = CarrierError::Unreachable(format!("there is no connection to {}", route.to));
        Box::pin(std::future::ready(Err(error)))
    }
}
