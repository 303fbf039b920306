//! Adapts the rate at which this node copies replicas to the latency of its clients.
//!
//! While this node sends or receives replicas, it compares its 99th percentile write latency with the latency in quiet
//! periods. If writes have become too slow, the node reduces the rate. Otherwise, it increases the rate. A fixed limit
//! would either slow down clients or fall below the write rate, in which case moves would never finish.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Replicas;
use crate::raft::ProposeError;

const MIB: f64 = 1024.0 * 1024.0;

/// The initial rate of each copy, and the limits of the rate, in bytes per second.
const RATE_INITIAL: f64 = 32.0 * MIB;
const RATE_MIN: f64 = 4.0 * MIB;
const RATE_MAX: f64 = 10_240.0 * MIB;

/// Factor by which the 99th percentile may grow while replicas are copied. It takes a few seconds until a lower rate
/// has an effect, so the latency may briefly rise by up to a factor of three.
const SLOWDOWN_MAX: f64 = 2.0;

/// The assumed 99th percentile in quiet times, in microseconds, until it has been measured.
const QUIET_DEFAULT: f64 = 20_000.0;

/// After this many seconds without a copy, the node is considered quiet again, and the next copy starts with
/// [`RATE_INITIAL`]. The pause between two partitions is shorter.
const SETTLING_SECONDS: u32 = 5;

/// Minimum number of writes for computing the percentile. With fewer, it would depend on a single write.
const SAMPLES_MIN: f64 = 50.0;

/// A snapshot transfer has to finish before this many bytes of later writes are in the log. Otherwise, a purge of the
/// log could force it to start over. This is half of the limit in `crates/raft/src/log/retention.rs`.
const LOG_BYTES: f64 = 128.0 * MIB;

/// The rate of writes is the highest one of this many seconds, so that it does not drop between two bursts.
const WRITE_RATE_SECONDS: usize = 10;

/// There are four buckets for each power of two, starting at 4 microseconds.
const BUCKETS: usize = 100;

/// The current rate, and the latencies of the last second.
#[derive(Debug)]
pub(crate) struct CopyRate {
    latencies: [AtomicU64; BUCKETS],
    controller: Mutex<Controller>,
    /// The bytes of splits in this second, and when they may continue.
    splits: Mutex<(u64, Option<Instant>)>,
}

impl Default for CopyRate {
    fn default() -> CopyRate {
        CopyRate {
            latencies: [const { AtomicU64::new(0) }; BUCKETS],
            controller: Mutex::default(),
            splits: Mutex::default(),
        }
    }
}

impl CopyRate {
    /// Records the latency of a write in a partition that this node leads. A write that was not complete before its
    /// deadline counts, too. A rejected one says nothing about the latency.
    pub fn record(&self, latency: Duration, answer: &Result<Bytes, ProposeError>) {
        if matches!(answer, Ok(_) | Err(ProposeError::DeadlineBefore | ProposeError::Unknown(_))) {
            self.latencies[bucket(latency)].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts the bytes that a split has copied since `started`, and returns when it may continue. 0 is no `limit`.
    pub fn pace_split(&self, bytes: usize, started: Instant, limit: u64) -> Instant {
        let rate = if limit == 0 { self.get() } else { self.get().min(limit) };
        let (total, next) = &mut *self.splits.lock();
        *total += bytes as u64;
        *next.insert(
            next.map_or(started, |it| it.max(started)) + Duration::from_secs_f64(bytes as f64 / rate as f64),
        )
    }

    /// Returns the rate in bytes per second.
    pub fn get(&self) -> u64 {
        self.get_up_to(u64::MAX)
    }

    /// Returns the rate, but at most `limit`. The limit is exceeded if clients write so much that copies could
    /// otherwise never finish.
    pub fn get_up_to(&self, limit: u64) -> u64 {
        let controller = self.controller.lock();
        (controller.rate as u64).min(limit.max(controller.needed as u64))
    }
}

impl Replicas {
    /// Adapts the rate to the last second, in which this node sent and received `copied_bytes`.
    pub(crate) fn update_copy_rate(&self, copied_bytes: u64) {
        let latencies = self.copy_rate.latencies.iter().map(|count| count.swap(0, Ordering::Relaxed));
        let latencies: Vec<u64> = latencies.collect();
        let copied_bytes = copied_bytes + std::mem::take(&mut self.copy_rate.splits.lock().0);
        let largest = self.all().iter().map(|(_, replica)| replica.totals.bytes()).max();
        let second = Second {
            latencies: &latencies,
            copied_bytes,
            log_bytes: self.wal.written_bytes(),
            largest_replica_bytes: largest.unwrap_or(0),
        };
        self.copy_rate.controller.lock().update(&second);
    }
}

fn bucket(latency: Duration) -> usize {
    let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).max(4);
    let log = us.ilog2() as usize;
    let quarter = (us >> (log - 2)) as usize % 4;
    ((log - 2) * 4 + quarter).min(BUCKETS - 1)
}

/// Returns the upper bound of a bucket in microseconds.
fn upper_bound(bucket: usize) -> f64 {
    (5 + bucket % 4) as f64 * (1u64 << (bucket / 4)) as f64
}

/// Measurements of the last second.
#[derive(Debug, Clone, Copy)]
struct Second<'a> {
    /// The number of writes in each bucket.
    latencies: &'a [u64],
    /// Size of the replicas that were sent and received.
    copied_bytes: u64,
    /// Total size of the writes since the node was started.
    log_bytes: u64,
    largest_replica_bytes: u64,
}

#[derive(Debug)]
struct Controller {
    rate: f64,
    /// The number of writes in each bucket. The weight of earlier writes is halved every second.
    latencies: [f64; BUCKETS],
    /// The 99th percentile in quiet times, in microseconds.
    quiet: Option<f64>,
    /// The number of seconds without a copy.
    idle_seconds: u32,
    log_bytes: u64,
    /// The size of the writes in each of the last seconds, starting with the latest.
    written: [f64; WRITE_RATE_SECONDS],
    /// The minimum rate needed for a copy to finish before the writes made in the meantime are purged from the log.
    needed: f64,
}

impl Default for Controller {
    fn default() -> Controller {
        Controller {
            rate: RATE_INITIAL,
            latencies: [0.0; BUCKETS],
            quiet: None,
            idle_seconds: 0,
            log_bytes: 0,
            written: [0.0; WRITE_RATE_SECONDS],
            needed: 0.0,
        }
    }
}

impl Controller {
    fn update(&mut self, second: &Second<'_>) {
        for (count, new) in self.latencies.iter_mut().zip(second.latencies) {
            *count = *count / 2.0 + *new as f64;
        }
        self.written.rotate_right(1);
        self.written[0] = second.log_bytes.saturating_sub(self.log_bytes) as f64;
        self.log_bytes = second.log_bytes;
        let now = self.percentile_99();
        if second.copied_bytes == 0 {
            self.idle_seconds = self.idle_seconds.saturating_add(1);
            if self.idle_seconds > SETTLING_SECONDS {
                self.rate = RATE_INITIAL;
                if let Some(now) = now {
                    let before = self.quiet.unwrap_or(now);
                    self.quiet = Some(before + (now - before) / 8.0);
                }
            }
        } else {
            self.idle_seconds = 0;
            let limit = self.quiet.unwrap_or(QUIET_DEFAULT) * SLOWDOWN_MAX;
            // Don't raise the rate unless copies come close to it. Otherwise, a later reduction would have no effect
            // for a while.
            let is_reached = second.copied_bytes as f64 > self.rate / 2.0;
            self.rate *= match now.is_some_and(|now| now > limit) {
                true => 0.7,
                false if is_reached => 1.2,
                false => 1.0,
            };
        }
        let growth = (second.largest_replica_bytes as f64 / LOG_BYTES).max(2.0);
        self.needed = self.written.into_iter().fold(0.0, f64::max) * growth;
        self.rate = self.rate.clamp(RATE_MIN, RATE_MAX).max(self.needed);
    }

    /// Returns the 99th percentile of the latencies in microseconds, or `None` if there are too few.
    fn percentile_99(&self) -> Option<f64> {
        let total: f64 = self.latencies.iter().sum();
        let mut slower = total;
        let is_reached = |count: &f64| {
            slower -= count;
            slower <= total / 100.0
        };
        let bucket = self.latencies.iter().position(is_reached)?;
        (total >= SAMPLES_MIN).then(|| upper_bound(bucket))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_contain_their_latencies() {
        for us in [0, 4, 5, 7, 8, 9, 10, 100, 999, 1000, 12_345, 1_000_000, 60_000_000] {
            let bucket = bucket(Duration::from_micros(us));
            let lower = if bucket == 0 { 0.0 } else { upper_bound(bucket - 1) };
            assert!((lower..upper_bound(bucket)).contains(&(us as f64)), "{us} is in bucket {bucket}");
        }
        assert_eq!(bucket(Duration::MAX), BUCKETS - 1);
    }

    #[test]
    fn writes_that_take_too_long_count_and_rejected_ones_do_not() {
        let (rate, latency) = (CopyRate::default(), Duration::from_secs(5));
        rate.record(latency, &Ok(Bytes::new()));
        rate.record(latency, &Err(ProposeError::DeadlineBefore));
        rate.record(latency, &Err(ProposeError::Unknown("no response".into())));
        rate.record(latency, &Err(ProposeError::Overloaded));
        assert_eq!(rate.latencies[bucket(latency)].load(Ordering::Relaxed), 3);
    }

    /// A node whose writes take longer the more it copies: twice as long at `capacity`, in MiB per second.
    struct Model {
        controller: Controller,
        capacity: f64,
        log_bytes: u64,
        /// The rate of writes in MiB per second.
        written: f64,
        largest_replica_bytes: u64,
    }

    impl Model {
        fn new(capacity: f64) -> Model {
            let (log_bytes, written, largest_replica_bytes) = (0, 1.0, 1 << 20);
            let mut model = Model {
                controller: Controller::default(),
                capacity,
                log_bytes,
                written,
                largest_replica_bytes,
            };
            for _ in 0..60 {
                model.second(false);
            }
            model
        }

        /// Simulates a second. Returns the factor by which writes are slower than in quiet times.
        fn second(&mut self, is_copying: bool) -> f64 {
            let copied = if is_copying { self.controller.rate } else { 0.0 };
            let slowdown = 1.0 + (copied / (self.capacity * MIB)).powi(2);
            let mut latencies = [0; BUCKETS];
            latencies[bucket(Duration::from_micros(300))] = 1000;
            latencies[bucket(Duration::from_secs_f64(0.002 * slowdown))] = 20;
            self.log_bytes += (self.written * MIB) as u64;
            self.controller.update(&Second {
                latencies: &latencies,
                copied_bytes: copied as u64,
                log_bytes: self.log_bytes,
                largest_replica_bytes: self.largest_replica_bytes,
            });
            slowdown
        }

        /// Copies for a minute. Returns the mean rate in MiB per second, the mean slowdown and the maximum slowdown,
        /// all measured over the last 30 seconds.
        fn copy(&mut self) -> (f64, f64, f64) {
            for _ in 0..30 {
                self.second(true);
            }
            let seconds: Vec<(f64, f64)> =
                (0..30).map(|_| (self.controller.rate / MIB, self.second(true))).collect();
            let mean = |value: fn(&(f64, f64)) -> f64| seconds.iter().map(value).sum::<f64>() / 30.0;
            let greatest = seconds.iter().map(|(_, slowdown)| *slowdown).fold(0.0, f64::max);
            (mean(|(rate, _)| *rate), mean(|(_, slowdown)| *slowdown), greatest)
        }
    }

    #[test]
    fn copies_use_what_clients_do_not_need() {
        for capacity in [20.0, 100.0, 1000.0] {
            let (rate, mean, greatest) = Model::new(capacity).copy();
            assert!(rate > capacity / 2.0, "{rate} of {capacity} MiB/s");
            assert!(mean < 2.5 && greatest < 4.0, "{capacity} MiB/s: {mean} on average, up to {greatest}");
        }
    }

    #[test]
    fn copies_are_faster_than_the_log_grows() {
        let mut model = Model::new(1.0);
        model.written = 10.0;
        let (rate, ..) = model.copy();
        assert!((20.0..25.0).contains(&rate), "{rate}: twice the rate of writes");
        model.largest_replica_bytes = 1280 << 20;
        let (rate, ..) = model.copy();
        assert!((100.0..110.0).contains(&rate), "{rate}: 1280 MiB arrive before 128 MiB are written");
    }

    #[test]
    fn a_limit_has_no_effect_below_the_rate_that_copies_need() {
        let mut model = Model::new(100.0);
        model.written = 10.0;
        model.copy();
        let rate = CopyRate { controller: Mutex::new(model.controller), ..CopyRate::default() };
        let limited = |mib: u64| rate.get_up_to(mib << 20) >> 20;
        assert_eq!((limited(30), limited(1)), (30, 20), "twice the rate of writes");
        assert!(limited(10_000) > 30 && rate.get() >> 20 == limited(10_000));
    }

    #[test]
    fn a_limit_applies_again_soon_after_the_writes_have_ended() {
        let mut model = Model::new(100.0);
        model.written = 50.0;
        model.second(false);
        model.written = 0.0;
        for _ in 0..WRITE_RATE_SECONDS {
            assert!(model.controller.needed >= 100.0 * MIB, "the next burst may follow");
            model.second(true);
        }
        let rate = CopyRate { controller: Mutex::new(model.controller), ..CopyRate::default() };
        assert_eq!(rate.get_up_to(1 << 20), 1 << 20);
    }

    #[test]
    fn nodes_without_clients_copy_at_full_speed() {
        let mut controller = Controller::default();
        let latencies = [0; BUCKETS];
        let second = |copied_bytes: u64| Second {
            latencies: &latencies,
            copied_bytes,
            log_bytes: 0,
            largest_replica_bytes: 0,
        };
        (0..60).for_each(|_| controller.update(&second(10 << 20)));
        assert_eq!(controller.rate, RATE_INITIAL, "something else limits the copies");
        (0..60).for_each(|_| controller.update(&second(controller.rate as u64)));
        assert_eq!(controller.rate, RATE_MAX);
    }

    #[test]
    fn the_rate_stays_the_same_between_two_partitions() {
        let mut model = Model::new(10.0);
        model.copy();
        let rate = model.controller.rate;
        assert!(rate < RATE_INITIAL);
        model.second(false);
        assert_eq!(model.controller.rate, rate);
        for _ in 0..SETTLING_SECONDS {
            model.second(false);
        }
        assert_eq!(model.controller.rate, RATE_INITIAL, "the next copy may be much later");
    }
}
