//! Counts the calls for keys that this node receives: all of them by user, and a sample by key. `cluster/top/` collects the
//! results once a second.

mod deletions;
mod hot_keys;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec, Registry};
use tokio::time::Instant;

use crate::access::Effect;
use crate::error::{Error, Reason};
use crate::limits::PARTITIONS_MAX;
use crate::proto::v1;
use crate::registry::RegistryExt as _;
use crate::runtime::unix_ms;
use crate::types::NodeId;
use crate::waits::{Stopwatch, Waits};
pub use deletions::{Deletion, Deletions, directory};
pub use hot_keys::{HotKeys, ShortKey};

/// One in this many calls is sampled.
pub const SAMPLE_RATE: u64 = 32;

const SLOW_FROM_MS: u32 = 100;

/// How long the counters of a user outlast its last connection. Otherwise, those of removed users would pile up.
const IDLE_MAX: Duration = Duration::from_secs(3600);

/// Splits halve ranges, so all hashes that agree in these bits are in one partition.
const PARTITION_BITS: u64 = !(u64::MAX / PARTITIONS_MAX as u64);

#[derive(Debug)]
pub struct Traffic {
    /// In the order of the counters in [`UserTraffic`].
    metrics: [IntCounterVec; 6],
    users: Mutex<BTreeMap<String, Entry>>,
    samples: Mutex<KeySamples>,
    pub deletions: Mutex<Deletions>,
}

#[derive(Debug)]
struct Entry {
    user: Arc<UserTraffic>,
    /// The counters at the end of the last period.
    taken: Counts,
    connected_at: Instant,
}

/// Calls, errors, received bytes, sent bytes and keys.
pub type Counts = [u64; 5];

#[derive(Debug, Default)]
pub struct KeySamples {
    pub keys: HotKeys,
    /// The number of samples, by a hash in their partition.
    pub hashes: BTreeMap<u64, u32>,
}

/// What has happened since the last period.
#[derive(Debug, Default)]
pub struct Period {
    /// Only the active ones.
    pub users: Vec<(Arc<str>, Counts)>,
    pub samples: KeySamples,
    /// The slowest one of each user.
    pub slow_calls: Vec<SlowCall>,
}

#[derive(Debug, Clone)]
pub struct SlowCall {
    /// Without its key, its partition and its node.
    pub call: v1::SlowCall,
    pub key: Option<ShortKey>,
    pub peer: Option<NodeId>,
}

#[derive(Debug)]
pub struct UserTraffic {
    name: Arc<str>,
    calls: IntCounter,
    errors: IntCounter,
    received_bytes: IntCounter,
    sent_bytes: IntCounter,
    keys: IntCounter,
    slow_calls: IntCounter,
    slowest: Mutex<Option<SlowCall>>,
}

impl Traffic {
    pub fn register(registry: &Registry) -> prometheus::Result<Traffic> {
        let counter = |name, help| registry.counter_vec(name, help, &["user"]);
        let metrics = [
            counter("rushkv_user_calls_total", "Calls for keys. A batch, a scan or a watch counts once.")?,
            counter(
                "rushkv_user_errors_total",
                "Calls that have failed, but not because of a precondition.",
            )?,
            counter("rushkv_user_received_bytes_total", "Size of the keys and values in requests.")?,
            counter("rushkv_user_sent_bytes_total", "Size of the values, pages and events in responses.")?,
            counter("rushkv_user_keys_total", "Keys that calls have named, scanned, counted or deleted.")?,
            counter("rushkv_user_slow_calls_total", "Calls, and pages of scans, that took at least 100 ms.")?,
        ];
        Ok(Traffic {
            metrics,
            users: Mutex::default(),
            samples: Mutex::default(),
            deletions: Mutex::default(),
        })
    }

    /// Returns the counters of a user. A connection keeps them, so that its calls need no lookup.
    pub fn user(&self, name: &str) -> Arc<UserTraffic> {
        let new = || {
            let [calls, errors, received_bytes, sent_bytes, keys, slow_calls] =
                self.metrics.each_ref().map(|metric| metric.with_label_values(&[name]));
            let user = UserTraffic {
                name: name.into(),
                calls,
                errors,
                received_bytes,
                sent_bytes,
                keys,
                slow_calls,
                slowest: Mutex::default(),
            };
            Entry { user: Arc::new(user), taken: Counts::default(), connected_at: Instant::now() }
        };
        let mut users = self.users.lock();
        let entry = users.entry(name.into()).or_insert_with(new);
        entry.connected_at = Instant::now();
        entry.user.clone()
    }

    pub fn sample(&self, user: &UserTraffic, key: &[u8], effect: Effect) {
        let key = ShortKey::of(key);
        let mut samples = self.samples.lock();
        *samples.hashes.entry(key.hash & PARTITION_BITS).or_default() += 1;
        samples.keys.add(key, effect, 1, &user.name);
    }

    /// Counts the keys that a call has found in a range, and samples them under its prefix.
    pub fn count_range(&self, user: &UserTraffic, prefix: &[u8], effect: Effect, keys: u64) {
        let count = (user.keys.get() % SAMPLE_RATE + keys) / SAMPLE_RATE;
        user.keys.inc_by(keys);
        if let Ok(count @ 1..) = u32::try_from(count) {
            let prefix = ShortKey { is_prefix: true, ..ShortKey::of(prefix) };
            self.samples.lock().keys.add(prefix, effect, count, &user.name);
        }
    }

    /// Returns the slow calls of the period that has not ended.
    pub fn newest_slow_calls(&self) -> Vec<SlowCall> {
        self.users.lock().values().filter_map(|entry| entry.user.slowest.lock().clone()).collect()
    }

    pub fn end_period(&self) -> Period {
        let mut period = Period { samples: std::mem::take(&mut *self.samples.lock()), ..Period::default() };
        let mut users = self.users.lock();
        for Entry { user, taken, connected_at } in users.values_mut() {
            let now = [&user.calls, &user.errors, &user.received_bytes, &user.sent_bytes, &user.keys]
                .map(IntCounter::get);
            if now != *taken {
                period
                    .users
                    .push((user.name.clone(), std::array::from_fn(|at| now[at].wrapping_sub(taken[at]))));
                *taken = now;
            }
            period.slow_calls.extend(user.slowest.lock().take());
            if Arc::strong_count(user) > 1 {
                *connected_at = Instant::now();
            }
        }
        for (name, _) in users.extract_if(.., |_, entry| entry.connected_at.elapsed() > IDLE_MAX) {
            // This only fails for a series that does not exist.
            self.metrics.iter().for_each(|metric| drop(metric.remove_label_values(&[&name])));
        }
        period
    }
}

impl UserTraffic {
    /// Counts a call, and returns whether to sample its keys.
    #[inline]
    pub fn begin(&self, keys: usize, bytes: usize) -> bool {
        /// Multiples of the golden ratio are spread evenly, whatever pattern a client repeats.
        const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
        self.calls.inc();
        self.keys.inc_by(keys as u64);
        self.received_bytes.inc_by(bytes as u64);
        self.calls.get().wrapping_mul(GOLDEN) < u64::MAX / SAMPLE_RATE
    }

    /// Counts a call that was rejected before it began.
    pub fn refuse(&self) {
        self.calls.inc();
        self.errors.inc();
    }

    /// Counts a response, or one message of a stream.
    #[inline]
    pub fn respond(&self, bytes: usize, error: Option<&Error>) {
        self.sent_bytes.inc_by(bytes as u64);
        if error.is_some_and(is_failure) {
            self.errors.inc();
        }
    }

    /// Records a call that has ended, if it was slow. `method` may be a whole path.
    #[inline]
    pub fn time(
        &self,
        method: &str,
        key: Option<&[u8]>,
        since: Stopwatch,
        waits: &Waits,
        error: Option<&Error>,
    ) {
        let total_ms = since.ms();
        if total_ms >= SLOW_FROM_MS {
            self.record_slow(method, key, total_ms, waits, error);
        }
    }

    #[cold]
    fn record_slow(
        &self,
        method: &str,
        key: Option<&[u8]>,
        total_ms: u32,
        waits: &Waits,
        error: Option<&Error>,
    ) {
        self.slow_calls.inc();
        let mut slowest = self.slowest.lock();
        if slowest.as_ref().is_some_and(|slowest| slowest.call.total_ms >= total_ms) {
            return;
        }
        let [lock_ms, disk_ms, replication_ms] = waits.within(total_ms);
        let call = v1::SlowCall {
            at_unix_ms: unix_ms(),
            user: self.name.to_string(),
            method: method.rsplit('/').next().unwrap_or(method).into(),
            error: error.map_or("", |error| error.reason.row().name).into(),
            total_ms,
            queue_ms: total_ms - lock_ms - disk_ms - replication_ms,
            lock_ms,
            disk_ms,
            replication_ms,
            ..v1::SlowCall::default()
        };
        *slowest = Some(SlowCall { call, key: key.map(ShortKey::of), peer: waits.slow_peer(total_ms) });
    }
}

/// Returns false for the errors that healthy clients get all the time.
pub fn is_failure(error: &Error) -> bool {
    !matches!(error.reason, Reason::PreconditionFailed | Reason::RequestForgotten)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_call_of_a_repeated_pattern_gets_its_share_of_the_samples() {
        for length in [1, 2, 3, 8, 32] {
            let user = Traffic::register(&Registry::new()).unwrap().user("app");
            let mut samples = vec![0; length];
            (0..length * 100 * SAMPLE_RATE as usize)
                .for_each(|call| samples[call % length] += u32::from(user.begin(1, 0)));
            assert!(samples.iter().all(|count| (90..=110).contains(count)), "{samples:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_counters_of_a_user_end_some_time_after_its_connections() {
        let registry = Registry::new();
        let traffic = Traffic::register(&registry).unwrap();
        let _connected = traffic.user("idle");
        traffic.user("gone").refuse();
        assert_eq!(traffic.end_period().users, [("gone".into(), [1, 1, 0, 0, 0])]);
        tokio::time::advance(2 * IDLE_MAX).await;
        assert_eq!(traffic.end_period().users, []);
        assert!(registry.gather().iter().all(|family| family.get_metric().len() == 1));
    }
}
