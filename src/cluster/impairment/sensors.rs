//! Measures the links, the disk and the load of this node. No measurement waits for longer than [`PROBE_TIMEOUT`].

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::level::{self, CUT};
use crate::proto::v1::LinkLevel;
use crate::raft::{Carrier as _, Class, Route};
use crate::storage::ReadProbe;
use crate::transport::Transport;
use crate::types::{GroupId, NodeId, ReplicaId};
use crate::wal::Wal;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A probe fills at least one packet, even on a network with jumbo frames.
static PADDING: [u8; 10_000] = [0; _];

/// Sends a probe to each of these peers. Returns the links whose level is not 0.
pub(super) async fn probe_links(transport: &Transport, me: NodeId, peers: &[NodeId]) -> Vec<LinkLevel> {
    let probe = async |peer: NodeId| {
        let route = Route { group: GroupId::META, from: ReplicaId::new(me, 1), to: ReplicaId::new(peer, 1) };
        let started = Instant::now();
        let response = transport.send(route, Class::Probe, Bytes::from_static(&PADDING));
        let level = match timeout(PROBE_TIMEOUT, response).await {
            Ok(Ok(_)) => level::of_delay(started.elapsed()),
            Ok(Err(_)) | Err(_) => CUT,
        };
        LinkLevel { peer: peer.0, level }
    };
    let mut links = join_all(peers.iter().copied().map(probe)).await;
    links.retain(|link| link.level > 0);
    links
}

/// The fsyncs of the log.
#[derive(Debug, Default)]
pub(super) struct Writes {
    /// Their number and total duration in seconds, at the last measurement.
    fsyncs: (u64, f64),
}

impl Writes {
    /// Returns the mean time of an fsync since the last call, or the time of one that hangs. `None` if there was no fsync.
    pub fn measure(&mut self, wal: &Wal) -> Option<Duration> {
        let before = std::mem::replace(&mut self.fsyncs, wal.fsyncs());
        let (count, seconds) = (self.fsyncs.0 - before.0, self.fsyncs.1 - before.1);
        let mean = (count > 0).then(|| Duration::from_secs_f64((seconds / count as f64).max(0.0)));
        mean.max(wal.writer_blocked_for())
    }
}

/// The reads of a [`ReadProbe`]. One is always in flight or has just ended, so a disk that hangs occupies only one thread.
#[derive(Debug)]
pub(super) struct Reads {
    started: Instant,
    read: JoinHandle<(ReadProbe, Option<Duration>)>,
}

impl Reads {
    pub fn start(mut probe: ReadProbe) -> Reads {
        let read = tokio::task::spawn_blocking(move || {
            let took = probe.measure().ok();
            (probe, took)
        });
        Reads { started: Instant::now(), read }
    }

    /// Returns the time of the last read, and starts the next one. If the read has not ended, returns its time so far.
    /// Returns `None` if it has failed.
    pub async fn measure(&mut self) -> Option<Duration> {
        if !self.read.is_finished() {
            return Some(self.started.elapsed());
        }
        // The task fails only if the runtime shuts down, which also ends the caller.
        let Ok((probe, took)) = (&mut self.read).await else { return std::future::pending().await };
        *self = Reads::start(probe);
        took
    }
}

/// The load on the threads that run this node's tasks.
#[derive(Debug)]
pub(crate) struct Load {
    pub at: Instant,
    /// How long a thread has had tasks to run, on average.
    pub busy: Duration,
    /// The CPU time of the whole process.
    pub cpu: Duration,
}

impl Load {
    pub fn now() -> Load {
        let runtime = tokio::runtime::Handle::current().metrics();
        let workers = runtime.num_workers();
        let busy: Duration = (0..workers).map(|worker| runtime.worker_total_busy_duration(worker)).sum();
        let cpu = clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default();
        Load { at: Instant::now(), busy: busy.div_f64(workers as f64), cpu }
    }

    /// Returns whether the node has had so much work since the last call that its own queues delay probes. That is not so if
    /// the threads were busy only because they hardly got a processor, or waited for the disk.
    pub fn is_high(&mut self) -> bool {
        let before = std::mem::replace(self, Load::now());
        let time = self.at - before.at;
        self.busy.saturating_sub(before.busy) > time / 2 && self.cpu.saturating_sub(before.cpu) > time / 5
    }
}
