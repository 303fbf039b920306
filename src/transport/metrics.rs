//! Metrics for the connections between nodes, by peer and message class.
//!
//! A peer's label is its node number, and its series are removed when the node is no longer a peer. Messages from nodes
//! that are not peers are counted under `unknown`, so that incoming connections can't create new series.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

use super::handshake::{CLASSES, REASONS, name};
use crate::raft::Class;
use crate::registry::RegistryExt as _;
use crate::types::NodeId;

/// Label for nodes that are not peers.
const UNKNOWN: &str = "unknown";

/// The transport's metrics. Clones share the same series.
#[derive(Debug, Clone)]
pub struct Metrics {
    connected: IntGaugeVec,
    connects: IntCounterVec,
    queued: IntGaugeVec,
    unsent: IntCounterVec,
    sent_frames: IntCounterVec,
    sent_messages: IntCounterVec,
    sent_bytes: IntCounterVec,
    received_frames: IntCounterVec,
    received_messages: IntCounterVec,
    received_bytes: IntCounterVec,
    refused: IntCounterVec,
    /// Peers that have series. Looking up a series creates it if it does not exist. Hold this lock during the lookup,
    /// so that the series of a removed peer can't reappear.
    peers: Arc<Mutex<BTreeSet<NodeId>>>,
}

/// The metrics of one outgoing connection.
#[derive(Debug, Clone)]
pub(super) struct Outgoing {
    pub connected: IntGauge,
    pub connects: IntCounter,
    pub queued: IntGauge,
    pub unsent: IntCounter,
    pub frames: IntCounter,
    pub messages: IntCounter,
    pub bytes: IntCounter,
}

/// The metrics of one incoming connection.
#[derive(Debug, Clone)]
pub(super) struct Incoming {
    pub frames: IntCounter,
    pub messages: IntCounter,
    pub bytes: IntCounter,
}

impl Metrics {
    /// Creates the metrics and registers them with `registry`.
    ///
    /// # Errors
    /// Returns an error if the registry already has metrics with these names.
    pub fn register(registry: &Registry) -> prometheus::Result<Metrics> {
        let gauge = |name, help| registry.gauge_vec(name, help, &["peer", "class"]);
        let by_peer = |name, help| registry.counter_vec(name, help, &["peer", "class"]);
        let metrics = Metrics {
            connected: gauge(
                "rushkv_transport_connected",
                "1 while there is a connection to the peer for messages of this class, else 0.",
            )?,
            connects: by_peer("rushkv_transport_connects_total", "Connections established to the peer.")?,
            queued: gauge("rushkv_transport_queued_messages", "Messages waiting to be sent to the peer.")?,
            unsent: by_peer(
                "rushkv_transport_dropped_messages_total",
                "Messages rejected or dropped before they were sent, because there was no connection or the queue \
                 was full.",
            )?,
            sent_frames: by_peer("rushkv_transport_sent_frames_total", "Message frames sent.")?,
            sent_messages: by_peer(
                "rushkv_transport_sent_messages_total",
                "Messages sent to the peer, excluding responses.",
            )?,
            sent_bytes: by_peer("rushkv_transport_sent_bytes_total", "Bytes of messages sent to the peer.")?,
            received_frames: by_peer("rushkv_transport_received_frames_total", "Message frames received.")?,
            received_messages: by_peer(
                "rushkv_transport_received_messages_total",
                "Messages received from the peer, excluding responses.",
            )?,
            received_bytes: by_peer(
                "rushkv_transport_received_bytes_total",
                "Bytes of messages received from the peer.",
            )?,
            refused: registry.counter_vec(
                "rushkv_transport_handshakes_refused_total",
                "Handshakes from other nodes that this node rejected.",
                &["reason"],
            )?,
            peers: Arc::default(),
        };
        for reason in REASONS {
            metrics.refused.with_label_values(&[reason]);
        }
        Ok(metrics)
    }

    /// Counts a handshake from another node that this node has rejected.
    pub(super) fn refused(&self, reason: &'static str) {
        self.refused.with_label_values(&[reason]).inc();
    }

    /// Returns the metrics for a connection to `peer`, and creates the peer's series.
    pub(super) fn outgoing(&self, peer: NodeId, class: Class) -> Outgoing {
        let mut peers = self.peers.lock();
        peers.insert(peer);
        let peer = peer.0.to_string();
        let labels = [peer.as_str(), name(class)];
        Outgoing {
            connected: self.connected.with_label_values(&labels),
            connects: self.connects.with_label_values(&labels),
            queued: self.queued.with_label_values(&labels),
            unsent: self.unsent.with_label_values(&labels),
            frames: self.sent_frames.with_label_values(&labels),
            messages: self.sent_messages.with_label_values(&labels),
            bytes: self.sent_bytes.with_label_values(&labels),
        }
    }

    /// Returns the metrics for a connection from `node`.
    pub(super) fn incoming(&self, node: NodeId, class: Class) -> Incoming {
        let peers = self.peers.lock();
        let peer = if peers.contains(&node) { node.0.to_string() } else { UNKNOWN.to_string() };
        let labels = [peer.as_str(), name(class)];
        Incoming {
            frames: self.received_frames.with_label_values(&labels),
            messages: self.received_messages.with_label_values(&labels),
            bytes: self.received_bytes.with_label_values(&labels),
        }
    }

    /// Removes the series of a node that is no longer a peer.
    pub(super) fn remove(&self, peer: NodeId) {
        fn remove(
            family: &prometheus::core::MetricVec<impl prometheus::core::MetricVecBuilder>,
            labels: &[&str],
        ) {
            // Ignore an error: it only means that there is no such series.
            let _ = family.remove_label_values(labels);
        }
        let mut peers = self.peers.lock();
        peers.remove(&peer);
        let peer = peer.0.to_string();
        for class in CLASSES {
            let labels = [peer.as_str(), name(class)];
            for gauge in [&self.connected, &self.queued] {
                remove(gauge, &labels);
            }
            for counter in self.counters_by_peer() {
                remove(counter, &labels);
            }
        }
    }

    fn counters_by_peer(&self) -> [&IntCounterVec; 8] {
        [
            &self.connects,
            &self.unsent,
            &self.sent_frames,
            &self.sent_messages,
            &self.sent_bytes,
            &self.received_frames,
            &self.received_messages,
            &self.received_bytes,
        ]
    }

    /// Creates a series for each metric, so that the reference page lists it.
    #[cfg(test)]
    pub(crate) fn create_series(&self) {
        self.refused("cluster");
        self.outgoing(NodeId(1), Class::Append);
        self.incoming(NodeId(1), Class::Append);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_peer_loses_its_series_permanently() {
        let registry = Registry::new();
        let metrics = Metrics::register(&registry).unwrap();
        let text = || crate::metrics::text(&registry).unwrap();
        let handles = metrics.outgoing(NodeId(7), Class::Append);
        metrics.incoming(NodeId(7), Class::Append).messages.inc();
        assert!(text().contains("rushkv_transport_received_messages_total{class=\"append\",peer=\"7\"} 1"));
        metrics.remove(NodeId(7));
        handles.messages.inc();
        metrics.incoming(NodeId(7), Class::Append).messages.inc();
        assert!(!text().contains("peer=\"7\""), "{}", text());
        assert!(text().contains("{class=\"append\",peer=\"unknown\"} 1"));
    }
}
