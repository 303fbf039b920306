//! Connections between nodes.
//!
//! [`Transport`] carries Raft messages. It implements [`Carrier`] to send messages, and passes received messages to an
//! [`Inbox`]. There is one connection to each peer for each class of messages, so that heartbeats never wait behind
//! bulk data. A connection carries two streams of frames: requests in one direction, and the responses in the other.
//! Queued messages are sent together. Each pair of nodes has connections in both directions. The node that has opened a
//! connection also maintains it.
//!
//! In addition to what [`Carrier`] documents, the transport guarantees:
//!
//! - Every queue is bounded, and rejects messages when it is full.
//! - When a connection breaks, stalls or is rejected, all callers that wait for a response on it immediately receive an
//!   error.
//! - The first frame in each direction identifies the nodes, and a mismatch closes the connection. So does an
//!   outdated data directory: see [`Lineage`].
//!
//! The transport does not interpret messages, does not know their deadlines, and never sends a message twice.
//!
//! | file | contents |
//! |---|---|
//! | `link` | the queue and the waiting callers for one peer and message class |
//! | `session` | the task of a link: connects, performs the handshake, receives responses and reconnects |
//! | `server` | the receiving side |
//! | `handshake` | checks which nodes may communicate |
//! | `dial` | connections, their settings and TLS |
//! | `resolver` | lookups of names, and their last known addresses |
//! | `rate_limit` | limits how fast snapshots are sent and received |
//! | `news` | what every frame says about its sender |
//! | `users_revision` | the revision of the users, which every frame carries |
//! | `leader_contact` | when this node last had word from the leader of group 0 |
//! | `impairments` | what the nodes report about their disks and links |

mod calls;
mod dial;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod handshake;
mod impairments;
mod leader_contact;
mod link;
mod metrics;
mod news;
mod options;
mod rate_limit;
mod resolver;
mod server;
mod session;
#[cfg(test)]
mod tests;
mod users_revision;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::RwLock;
use rushkv_protocol::pipeline::{PendingCall, Pipeline};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use crate::error::Result;
use crate::limits::{FORWARDED_CALLS_MAX, PEER_FRAME_BYTES_MAX};
use crate::lineage::Lineage;
use crate::proto::v1::transport_server::TransportServer;
use crate::raft::{Carrier, CarrierError, Class, Inbox, Route};
use crate::tls::Tls;
use crate::types::NodeId;
pub use calls::{Forward, Traffic};
use handshake::{CLASSES, Local, index};
use link::Link;
use news::News;
use rate_limit::RateLimit;
use server::IncomingStreams;
use session::{LastRefusal, Target};

pub use dial::{Dialer, check_address};
pub use handshake::{PROTOCOL_MAX, PROTOCOL_MIN};
pub use impairments::Impairments;
pub use leader_contact::LeaderContact;
pub use metrics::Metrics;
pub use options::Options;
pub use rushkv_protocol::rpc::{
    CLUSTER, Failed, Gate, GatedChannel, Kind, KnownRevision, Leader, Limit, NODE, REQUESTED_CLUSTER,
    attempt, judge, late, resolve,
};
pub use server::{Answers, RemoteIp, Server};
pub use users_revision::UsersRevision;

/// How long to wait after replacing the connections to one peer, before replacing those to the next. This is usually
/// long enough to establish the new connections, so that Raft groups keep a majority.
const REPLACE_PAUSE: Duration = Duration::from_millis(200);

/// The connections between this node and all others, in both directions.
#[derive(Debug)]
pub struct Transport {
    options: Options,
    dialer: Arc<Dialer>,
    metrics: Metrics,
    local: watch::Sender<Option<Arc<Local>>>,
    peers: RwLock<BTreeMap<NodeId, Peer>>,
    incoming: IncomingStreams,
    stopping: AtomicBool,
    reached: watch::Sender<ConnectionCounts>,
    outgoing_rate: RateLimit,
    incoming_rate: Arc<RateLimit>,
    news: Arc<News>,
}

/// For each peer, the number of connections that have been established to it for log entries ([`Class::Append`]).
pub type ConnectionCounts = BTreeMap<NodeId, u64>;

/// A peer, with the connections to its current address.
#[derive(Debug)]
struct Peer {
    address: Arc<str>,
    links: [Arc<Link>; 4],
    tasks: [JoinHandle<()>; 4],
    dialer: Arc<Dialer>,
    /// For calls that don't carry Raft messages, by their [`Traffic`]. Created on first use; `None` if the address is invalid.
    channels: [OnceLock<Option<Channel>>; 3],
    /// One on each of the channels.
    pipelines: [Pipeline<Forward>; 3],
}

impl Transport {
    /// Creates the transport for a node that has no cluster and no peers yet. Without `tls`, the node connects to
    /// others in plaintext.
    pub fn new(
        options: Options,
        metrics: Metrics,
        tls: Option<Arc<Tls>>,
        lineage: Arc<Lineage>,
    ) -> Arc<Transport> {
        Arc::new(Transport {
            options,
            dialer: Arc::new(Dialer::new(options, tls)),
            metrics,
            local: watch::Sender::new(None),
            peers: RwLock::default(),
            incoming: IncomingStreams::default(),
            stopping: AtomicBool::new(false),
            reached: watch::Sender::default(),
            outgoing_rate: RateLimit::default(),
            incoming_rate: Arc::default(),
            news: Arc::new(News {
                users_revision: UsersRevision::default(),
                leader_contact: LeaderContact::default(),
                impairments: Impairments::default(),
                lineage,
            }),
        })
    }

    pub fn users_revision(&self) -> &UsersRevision {
        &self.news.users_revision
    }

    pub fn leader_contact(&self) -> &LeaderContact {
        &self.news.leader_contact
    }

    pub fn impairments(&self) -> &Impairments {
        &self.news.impairments
    }

    /// Returns the numbers of all peers.
    pub fn peer_numbers(&self) -> Vec<NodeId> {
        self.peers.read().keys().copied().collect()
    }

    /// Limits how fast this node sends and receives snapshots, in bytes per second. 0 means that there is no limit.
    pub fn set_snapshot_rates(&self, outgoing: u64, incoming: u64) {
        self.outgoing_rate.set(outgoing);
        self.incoming_rate.set(incoming);
    }

    /// Returns the size of the snapshot messages that were sent and received since the last call.
    pub fn take_snapshot_bytes(&self) -> u64 {
        self.outgoing_rate.take_total() + self.incoming_rate.take_total()
    }

    /// Sets the identity of this node. Before the first call, nothing is sent and every handshake is rejected. When the
    /// identity changes, all connections are replaced.
    pub fn set_local(&self, cluster_id: &str, number: NodeId) {
        self.news.lineage.set_cluster(cluster_id);
        let new = Arc::new(Local { cluster_id: cluster_id.to_string(), number });
        let changed = self.local.send_if_modified(|local| {
            let changed = local.as_ref() != Some(&new);
            *local = Some(new.clone());
            changed
        });
        if changed {
            self.incoming.clear("this node's identity has changed");
            if let Some(own) = self.peers.write().remove(&number) {
                self.drop_peer(number, own, "the peer is this node itself");
            }
        }
    }

    /// Closes all connections for Raft messages, so that each needs a new handshake.
    pub fn disconnect(&self, why: &str) {
        self.local.send_modify(|_| ());
        self.incoming.clear(why);
    }

    /// Returns whether this node may forward calls to its peers: see [`Lineage::may_forward`].
    pub fn may_forward(&self) -> bool {
        self.news.lineage.may_forward()
    }

    fn local(&self) -> Option<Arc<Local>> {
        self.local.borrow().clone()
    }

    /// Returns the number of connections established to each peer, as a value that can be watched.
    pub fn reached(&self) -> watch::Receiver<ConnectionCounts> {
        self.reached.subscribe()
    }

    /// Sets the peers and their addresses (`host:port`). Connects to new peers and to those with a new address, and
    /// disconnects from removed ones. This node itself is ignored. Must be called within a Tokio runtime.
    pub fn set_peers(&self, new: BTreeMap<NodeId, String>) {
        let own = self.local().map(|local| local.number);
        let mut peers = self.peers.write();
        if self.is_stopping() {
            return;
        }
        let stays = |number: &NodeId| new.contains_key(number) && Some(*number) != own;
        let gone: Vec<NodeId> = peers.keys().filter(|number| !stays(number)).copied().collect();
        for number in gone {
            if let Some(peer) = peers.remove(&number) {
                self.drop_peer(number, peer, "the node is no longer a peer");
            }
        }
        for (number, address) in new {
            if Some(number) == own || peers.get(&number).is_some_and(|peer| *peer.address == *address) {
                continue;
            }
            // Close the old connections first, because the new ones use the same metric series.
            if let Some(old) = peers.remove(&number) {
                old.close("the peer's address has changed");
            }
            peers.insert(number, self.new_peer(number, &address));
        }
    }

    /// Replaces the connections to all peers whenever `removals` reports that a cluster secret was removed. Raft
    /// messages in flight fail, and Raft sends them again. Returns when the sender of `removals` is dropped.
    pub async fn replace_connections_after(self: Arc<Transport>, mut removals: watch::Receiver<u64>) {
        while removals.changed().await.is_ok() {
            for number in self.peer_numbers() {
                self.replace_connections(number);
                tokio::time::sleep(REPLACE_PAUSE).await;
            }
        }
    }

    fn replace_connections(&self, number: NodeId) {
        let mut peers = self.peers.write();
        if let Some(old) = peers.remove(&number) {
            // Close the old connections first, because the new ones use the same metric series.
            old.close("the cluster secret has changed");
            let new = self.new_peer(number, &old.address);
            peers.insert(number, new);
        }
    }

    fn new_peer(&self, number: NodeId, address: &str) -> Peer {
        let address: Arc<str> = address.into();
        let target = Arc::new(Target {
            address: address.clone(),
            options: self.options,
            dialer: self.dialer.clone(),
            local: self.local.subscribe(),
            refusal: LastRefusal::default(),
            reached: self.reached.clone(),
            news: self.news.clone(),
        });
        let links =
            CLASSES.map(|class| Link::new(number, class, self.options, self.metrics.outgoing(number, class)));
        if self.local().is_some() {
            // From now on, messages may be queued until the first connection is established.
            for link in &links {
                link.begin(true);
            }
        }
        let tasks = links.clone().map(|link| tokio::spawn(session::run(link, target.clone())));
        Peer {
            address,
            links,
            tasks,
            dialer: self.dialer.clone(),
            channels: Default::default(),
            pipelines: std::array::from_fn(|_| Pipeline::new(FORWARDED_CALLS_MAX)),
        }
    }

    fn drop_peer(&self, number: NodeId, peer: Peer, why: &str) {
        peer.close(why);
        self.metrics.remove(number);
    }

    /// Returns the gRPC service for connections from other nodes. Its size limits match the size of the frames. Each
    /// call lasts as long as its connection, so calls must not have a deadline.
    pub fn server(self: &Arc<Transport>, inbox: Arc<dyn Inbox>) -> TransportServer<Server> {
        TransportServer::new(Server::new(self.clone(), inbox))
            .max_decoding_message_size(PEER_FRAME_BYTES_MAX)
            .max_encoding_message_size(PEER_FRAME_BYTES_MAX)
    }

    /// Returns a channel to the node at `address`, which does not have to be a peer yet. See [`Dialer::channel`].
    ///
    /// # Errors
    /// Returns an error if `address` is not a `host:port`.
    pub fn dial(&self, address: &str) -> Result<Channel> {
        self.dialer.channel(address)
    }

    /// Returns the addresses of the nodes behind an entry of `peers`. See [`Dialer::addresses`].
    pub async fn addresses(&self, entry: &str) -> Option<Vec<String>> {
        self.dialer.addresses(entry).await
    }

    /// Returns the addresses behind all these entries. One that can't be resolved yet stands for itself.
    pub async fn all_addresses(&self, entries: &[String]) -> Vec<String> {
        let found = join_all(entries.iter().map(|entry| self.addresses(entry))).await;
        let or_itself =
            |(entry, found): (&String, Option<Vec<String>>)| found.unwrap_or_else(|| vec![entry.clone()]);
        entries.iter().zip(found).flat_map(or_itself).collect()
    }

    /// Returns a channel to a peer's current address, for calls that don't carry Raft messages. It is created on
    /// first use. Returns `None` if there is no such peer or its address is invalid. Must
    /// be called within a Tokio runtime.
    pub fn channel(&self, node: NodeId, traffic: Traffic) -> Option<Channel> {
        self.peers.read().get(&node)?.channel(traffic).cloned()
    }

    /// Sends an encoded request through a pipeline to a peer. Returns `None` if it needs its own stream. Must be called
    /// within a Tokio runtime.
    pub fn forward(
        &self,
        node: NodeId,
        traffic: Traffic,
        request: &Bytes,
        timeout: Duration,
    ) -> Option<PendingCall<Forward>> {
        let peers = self.peers.read();
        let peer = peers.get(&node)?;
        let channel = peer.channel(traffic)?;
        let open = || (GatedChannel(channel.clone()), MetadataMap::new());
        peer.pipelines[traffic as usize].start(|| request.clone(), request.len(), timeout, open)
    }

    /// Returns the `host:port` of a peer.
    pub fn address(&self, node: NodeId) -> Option<String> {
        Some(self.peers.read().get(&node)?.address.to_string())
    }

    /// Returns whether the connection to this peer for votes and heartbeats is established.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.peers.read().get(&node).is_some_and(|peer| peer.links[index(Class::Control)].is_up())
    }

    /// Closes every connection, and permanently rejects new ones. Incoming streams keep this transport and their inbox
    /// alive until this method is called.
    pub fn shutdown(&self) {
        let mut peers = self.peers.write();
        self.stopping.store(true, Ordering::SeqCst);
        for (number, peer) in std::mem::take(&mut *peers) {
            self.drop_peer(number, peer, "this node is stopping");
        }
        drop(peers);
        self.incoming.clear("this node is stopping");
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Handles a connection from another node, which shows that the node is reachable again.
    fn peer_connected(&self, node: NodeId, from: Option<RemoteIp>) {
        if let Some(peer) = self.peers.read().get(&node) {
            if let Some(RemoteIp(ip)) = from {
                self.dialer.suggest(&peer.address, ip);
            }
            peer.links.iter().for_each(|link| link.peer_connected());
        }
    }
}

impl Carrier for Transport {
    fn send(
        &self,
        route: Route,
        class: Class,
        message: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, CarrierError>> {
        let node = route.to.node();
        if let Some(peer) = self.peers.read().get(&node) {
            let link = &peer.links[index(class)];
            // Messages to a node that is down don't count, because nothing is copied.
            if class == Class::Snapshot && link.is_up() {
                self.outgoing_rate.add(message.len());
            }
            return link.send(route, message);
        }
        let why = match self.is_stopping() {
            true => format!("{node}: this node is stopping"),
            false => format!("{node} is not a peer of this node"),
        };
        Box::pin(std::future::ready(Err(CarrierError::Unreachable(why))))
    }

    fn wait_for_room(&self, route: Route, class: Class) -> Option<BoxFuture<'static, ()>> {
        let link = self.peers.read().get(&route.to.node())?.links[index(class)].clone();
        let Some(next) = self.outgoing_rate.next_at().filter(|_| class == Class::Snapshot) else {
            return link.wait_for_room();
        };
        Some(Box::pin(async move {
            tokio::time::sleep_until(next).await;
            // All groups that were waiting on the rate limit send now, so the queue may have filled up in the meantime.
            if let Some(room) = link.wait_for_room() {
                room.await;
            }
        }))
    }
}

impl Peer {
    fn channel(&self, traffic: Traffic) -> Option<&Channel> {
        self.channels[traffic as usize].get_or_init(|| self.dialer.channel(&self.address).ok()).as_ref()
    }

    fn close(&self, why: &str) {
        for (link, task) in self.links.iter().zip(&self.tasks) {
            link.close(why);
            task.abort();
        }
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.close("the transport was shut down");
    }
}
