//! Adds up what a call waits for, so that a slow one can be explained. The patience of a Prepare depends on these times, so
//! a simulation replaces their clock.

use std::ops::Deref;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use rustix::time::{ClockId, clock_gettime};

use crate::types::NodeId;

/// The rest of a call's time counts as time in queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    Lock,
    Disk,
    Replication,
}

impl Wait {
    pub const ALL: [Wait; 3] = [Wait::Lock, Wait::Disk, Wait::Replication];
}

/// Like an `Instant`, at a fraction of its cost, because each get needs several. It wraps around after 49 days.
#[derive(Debug, Clone, Copy)]
pub struct Stopwatch(u32);

impl Stopwatch {
    #[inline]
    pub fn start() -> Stopwatch {
        #[cfg(feature = "testing")]
        if crate::runtime::is_simulated() {
            return Stopwatch(crate::runtime::unix_ms() as u32);
        }
        let now = clock_gettime(ClockId::Monotonic);
        Stopwatch((now.tv_sec as u32).wrapping_mul(1000).wrapping_add(now.tv_nsec as u32 / 1_000_000))
    }

    #[inline]
    pub fn ms(self) -> u32 {
        Stopwatch::start().0.wrapping_sub(self.0)
    }
}

/// The waits of all parts of a call, in milliseconds.
#[derive(Debug, Default)]
pub struct Waits {
    ms: [AtomicU32; 3],
    /// The time of the slowest request to another node in the upper half, and that node in the lower one.
    slowest_peer: AtomicU64,
}

impl Waits {
    #[inline]
    pub fn add(&self, wait: Wait, ms: u32) {
        self.ms[wait as usize].fetch_add(ms, Relaxed);
    }

    #[inline]
    pub fn get(&self, wait: Wait) -> u32 {
        self.ms[wait as usize].load(Relaxed)
    }

    /// Counts the time until the result is dropped.
    #[inline]
    pub fn begin(&self, wait: Wait) -> Waiting<&Waits> {
        Waiting::new(self, wait)
    }

    /// Counts the time that a future takes.
    pub async fn during<T>(&self, wait: Wait, future: impl Future<Output = T>) -> T {
        let _waiting = self.begin(wait);
        future.await
    }

    pub fn note_peer(&self, node: NodeId, ms: u32) {
        self.slowest_peer.fetch_max(u64::from(ms) << 32 | u64::from(node.0), Relaxed);
    }

    /// Returns the node that has taken at least half of the call's time, unless that is this one.
    pub fn slow_peer(&self, total_ms: u32) -> Option<NodeId> {
        let slowest = self.slowest_peer.load(Relaxed);
        (slowest >> 32 > u64::from(total_ms / 2)).then_some(NodeId(slowest as u32))
    }

    /// Returns each of [`Wait::ALL`]. The parts of a batch wait concurrently, so the sum is scaled down to the call's time.
    pub fn within(&self, total_ms: u32) -> [u32; 3] {
        let all = Wait::ALL.map(|wait| u64::from(self.get(wait)));
        let sum = all.iter().sum::<u64>().max(total_ms.into()).max(1);
        all.map(|ms| (ms * u64::from(total_ms) / sum) as u32)
    }
}

/// A wait that has not ended.
#[derive(Debug)]
pub struct Waiting<W: Deref<Target = Waits>> {
    waits: W,
    wait: Wait,
    since: Stopwatch,
}

impl<W: Deref<Target = Waits>> Waiting<W> {
    pub fn new(waits: W, wait: Wait) -> Waiting<W> {
        Waiting { waits, wait, since: Stopwatch::start() }
    }
}

impl<W: Deref<Target = Waits>> Drop for Waiting<W> {
    fn drop(&mut self) {
        self.waits.add(self.wait, self.since.ms());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_waits_never_exceed_the_time_of_their_call() {
        let waits = Waits::default();
        waits.add(Wait::Disk, 300);
        waits.add(Wait::Replication, 100);
        assert_eq!([waits.within(1000), waits.within(200)], [[0, 300, 100], [0, 150, 50]]);
        waits.note_peer(NodeId(2), 150);
        waits.note_peer(NodeId(3), 10);
        assert_eq!([waits.slow_peer(1000), waits.slow_peer(200)], [None, Some(NodeId(2))]);
    }
}
