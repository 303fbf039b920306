//! The connections to one endpoint. Each is opened on first use.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rushkv_protocol::pipeline::Pipeline;
use rushkv_protocol::rpc::GatedChannel;
use tokio::time::Instant;
use tonic::transport::Channel;

/// Maximum number of scans and watches on one connection. A node allows 1024 streams, which calls need too, and gives each
/// connection only a share of its memory.
const LONG_STREAMS_MAX: usize = 256;

/// Connections that have replaced others are kept for this long, so that a node that is only slow gets few handshakes.
const REPLACEMENT_AGE_MIN: Duration = Duration::from_secs(3);

/// A connection for a scan or a watch. Its references count these streams.
pub(super) type StreamSlot = Arc<GatedChannel>;

/// If this is dropped, each connection closes after its last call or stream.
#[derive(Debug)]
pub(super) struct Connections {
    channels: Vec<OnceLock<Channel>>,
    /// One pipeline per channel.
    pub(super) pipelines: Vec<Pipeline>,
    /// The connections of scans and watches. The first one is also that of calls.
    stream_channels: Mutex<Vec<StreamSlot>>,
    /// The number of calls so far. It is used to rotate through the connections.
    calls: AtomicUsize,
    /// When these have replaced earlier connections.
    replaced_at: Option<Instant>,
}

impl Connections {
    pub(super) fn new(count: usize) -> Connections {
        Connections {
            channels: (0..count).map(|_| OnceLock::new()).collect(),
            pipelines: (0..count).map(|_| Pipeline::default()).collect(),
            stream_channels: Mutex::default(),
            calls: AtomicUsize::new(0),
            replaced_at: None,
        }
    }

    /// Returns the same connections with new pipelines, because an open one keeps the cluster that it was opened for.
    pub(super) fn for_another_cluster(&self) -> Connections {
        Connections {
            channels: self.channels.clone(),
            stream_channels: Mutex::new(self.stream_channels.lock().drain(..).collect()),
            ..Connections::new(self.channels.len())
        }
    }

    /// Starts over with new connections, unless that has happened during the attempt that has failed, or recently.
    pub(super) fn replace(&mut self, attempt_started: Instant) {
        if self.replaced_at.is_none_or(|at| at <= attempt_started && at.elapsed() >= REPLACEMENT_AGE_MIN) {
            *self =
                Connections { replaced_at: Some(Instant::now()), ..Connections::new(self.channels.len()) };
        }
    }

    pub(super) fn next_index(&self) -> usize {
        self.calls.fetch_add(1, Ordering::Relaxed) % self.channels.len()
    }

    pub(super) fn channel(&self, index: usize, connect: impl FnOnce() -> Channel) -> GatedChannel {
        GatedChannel(self.channels[index].get_or_init(connect).clone())
    }

    /// Returns a connection that has room for another scan or watch.
    pub(super) fn stream_slot(&self, connect: impl FnOnce() -> Channel) -> StreamSlot {
        let mut channels = self.stream_channels.lock();
        if let Some(channel) = channels.iter().find(|channel| Arc::strong_count(channel) <= LONG_STREAMS_MAX)
        {
            return channel.clone();
        }
        let new =
            Arc::new(if channels.is_empty() { self.channel(0, connect) } else { GatedChannel(connect()) });
        channels.push(new.clone());
        new
    }
}
