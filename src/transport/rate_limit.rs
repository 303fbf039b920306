//! Limits how fast this node sends and receives snapshots.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Maximum pause before the next message. If many groups send snapshots concurrently, this cap takes precedence over
/// the rate limit, because the receivers would otherwise time out.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// A rate limit for snapshots, which applies to all nodes together.
#[derive(Debug, Default)]
pub(super) struct RateLimit {
    /// The rate, or 0 if there is no limit.
    bytes_per_second: AtomicU64,
    /// Size of the messages since the last call to [`RateLimit::take_total`].
    total_bytes: AtomicU64,
    /// The earliest time at which the rate limit allows another message.
    free_at: Mutex<Option<Instant>>,
}

impl RateLimit {
    pub(super) fn set(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Returns the size of all messages since the last call.
    pub(super) fn take_total(&self) -> u64 {
        self.total_bytes.swap(0, Ordering::Relaxed)
    }

    /// Counts a message.
    pub(super) fn add(&self, bytes: usize) {
        self.total_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        if rate == 0 {
            return;
        }
        let now = Instant::now();
        let mut free_at = self.free_at.lock();
        let from = free_at.map_or(now, |at| at.max(now));
        let until = from + Duration::from_secs_f64(bytes as f64 / rate as f64);
        *free_at = Some(until.min(now + PAUSE_MAX));
    }

    /// Counts a message that has arrived, and delays its response. The sender has only a few messages in flight, so it
    /// sends no faster than the rate allows.
    pub(super) fn delay<T: Send + 'static>(
        &self,
        bytes: usize,
        response: BoxFuture<'static, T>,
    ) -> BoxFuture<'static, T> {
        self.add(bytes);
        match self.next_at() {
            None => response,
            Some(at) => Box::pin(async move {
                let response = response.await;
                sleep_until(at).await;
                response
            }),
        }
    }

    /// Returns the time at which the next message may be sent, or `None` if it may be sent now.
    pub(super) fn next_at(&self) -> Option<Instant> {
        if self.bytes_per_second.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let free_at = *self.free_at.lock();
        free_at.filter(|at| *at > Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;

    #[tokio::test(start_paused = true)]
    async fn messages_wait_until_the_rate_allows_them() {
        let limit = RateLimit::default();
        limit.add(100 * MIB);
        assert_eq!(limit.next_at(), None, "there is no limit");
        limit.set(4 << 20);
        let started = Instant::now();
        for _ in 0..20 {
            if let Some(next) = limit.next_at() {
                tokio::time::sleep_until(next).await;
            }
            // Two groups send at the same time.
            limit.add(MIB);
            limit.add(MIB);
        }
        let elapsed = started.elapsed();
        assert!(elapsed >= Duration::from_secs(9) && elapsed <= Duration::from_secs(10), "{elapsed:?}");
        limit.add(1000 * MIB);
        assert!(limit.next_at().unwrap() <= Instant::now() + PAUSE_MAX);
        assert_eq!((limit.take_total(), limit.take_total()), (1140 * MIB as u64, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn responses_are_delayed_until_the_rate_allows_the_next_message() {
        let limit = RateLimit::default();
        let respond = || Box::pin(std::future::ready("received")) as BoxFuture<'static, &'static str>;
        let started = Instant::now();
        assert_eq!(limit.delay(MIB, respond()).await, "received");
        assert_eq!(started.elapsed(), Duration::ZERO, "there is no limit");
        limit.set(4 << 20);
        for _ in 0..8 {
            limit.delay(MIB, respond()).await;
        }
        let elapsed = started.elapsed();
        assert!(elapsed >= Duration::from_secs(2) && elapsed < Duration::from_secs(3), "{elapsed:?}");
    }
}
