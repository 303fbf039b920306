//! Clients that write at a steady rate, and check every response. Each of them owns a key, and reads it after each
//! write. A key's version counts the writes to it and determines its value. This reveals every lost or repeated write
//! and every stale read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rushkv::error::{Error, Happened, Reason};
use rushkv_client::Client;
use rushkv_client::Precondition;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use tonic::transport::Channel;

use crate::cluster;

const CLIENTS: u32 = 50;

/// A call with its duration.
#[derive(Debug, Clone)]
struct Timed<T> {
    started: Instant,
    took: Duration,
    result: T,
}

/// The results of all calls, and the last version of each key.
#[derive(Debug, Default)]
pub struct Results {
    puts: Vec<Timed<()>>,
    errors: Vec<Timed<Error>>,
    versions: Vec<(String, u64)>,
}

pub struct SteadyLoad {
    results: Arc<Mutex<Results>>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<(String, u64)>>,
}

struct Writer {
    client: Client,
    results: Arc<Mutex<Results>>,
    key: String,
    version: u64,
    /// Whether the next version may exist already, because the outcome of a put is unknown.
    is_unknown: bool,
}

/// Returns a key's value at the given version.
fn value(key: &str, version: u64) -> String {
    format!("{key}, version {version}")
}

impl SteadyLoad {
    pub fn start(client: &Client, writes_per_second: u32) -> SteadyLoad {
        let (results, stop) = (Arc::<Mutex<Results>>::default(), Arc::new(AtomicBool::new(false)));
        let interval = Duration::from_secs(1) * CLIENTS / writes_per_second;
        let start = |number: u32| {
            let writer = Writer {
                client: client.clone(),
                results: results.clone(),
                key: format!("steady-{number}"),
                version: 0,
                is_unknown: false,
            };
            tokio::spawn(writer.run(interval * number / CLIENTS, interval, stop.clone()))
        };
        let tasks = (0..CLIENTS).map(start).collect();
        SteadyLoad { results, stop, tasks }
    }

    /// Returns the 99th percentile latency of the puts during these periods, excluding those within `outage` after a
    /// fault. Returns `None` if there are too few puts.
    pub fn percentile_99(
        &self,
        periods: &[(Instant, Instant)],
        faults: &[Instant],
        outage: Duration,
    ) -> Option<Duration> {
        let counts = |put: &&Timed<()>| {
            periods.iter().any(|(from, to)| (*from..*to).contains(&put.started))
                && !put.overlaps(faults, outage)
        };
        let mut took: Vec<Duration> =
            self.results.lock().puts.iter().filter(counts).map(|put| put.took).collect();
        took.sort_unstable();
        (took.len() >= 100).then(|| took[took.len() * 99 / 100])
    }

    /// Stops the load. Panics if a response was wrong.
    pub async fn stop(self) -> Results {
        self.stop.store(true, Ordering::Relaxed);
        let mut versions = Vec::new();
        for task in self.tasks {
            versions.push(task.await.expect("every response is correct"));
        }
        Results { versions, ..std::mem::take(&mut *self.results.lock()) }
    }
}

impl Writer {
    async fn run(mut self, delay: Duration, interval: Duration, stop: Arc<AtomicBool>) -> (String, u64) {
        tokio::time::sleep(delay).await;
        let mut ticks = tokio::time::interval(interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while !stop.load(Ordering::Relaxed) || self.is_unknown {
            ticks.tick().await;
            self.put().await;
            self.get().await;
        }
        (self.key, self.version)
    }

    async fn put(&mut self) {
        let next = self.version + 1;
        let precondition = match self.version {
            0 => Precondition::Absent,
            version => Precondition::Version(version),
        };
        let started = Instant::now();
        let written = self.client.put_if(self.key.clone(), value(&self.key, next), precondition).await;
        match written {
            Ok(written) => {
                assert_eq!(written.version, next, "{}", self.key);
                let put = Timed { started, took: started.elapsed(), result: () };
                self.results.lock().puts.push(put);
                (self.version, self.is_unknown) = (next, false);
            }
            // An earlier put has taken effect. The next read checks this.
            Err(error) if error.reason == Reason::PreconditionFailed && self.is_unknown => {
                (self.version, self.is_unknown) = (next, false);
            }
            Err(error) if error.reason == Reason::PreconditionFailed => {
                panic!("{}: version {} is lost: {error}", self.key, self.version)
            }
            Err(error) => {
                self.is_unknown |= error.happened() == Happened::Unknown;
                self.fail(started, error);
            }
        }
    }

    async fn get(&mut self) {
        let started = Instant::now();
        let record = match self.client.get(self.key.clone()).await {
            Ok(record) => record,
            Err(error) => return self.fail(started, error),
        };
        let found = record.as_ref().map_or(0, |record| record.version);
        let newest = self.version + u64::from(self.is_unknown);
        assert!(
            (self.version..=newest).contains(&found),
            "{}: read version {found}, but {} was acknowledged",
            self.key,
            self.version
        );
        assert!(record.is_none_or(|record| record.value == value(&self.key, found)), "{}", self.key);
        if found > self.version {
            (self.version, self.is_unknown) = (found, false);
        }
    }

    fn fail(&self, started: Instant, error: Error) {
        let failed = Timed { started, took: started.elapsed(), result: error };
        self.results.lock().errors.push(failed);
    }
}

impl Results {
    /// Returns the rate of the successful puts that started between these times.
    pub fn puts_per_second(&self, (from, to): (Instant, Instant)) -> f64 {
        let count = self.puts.iter().filter(|put| (from..to).contains(&put.started)).count();
        count as f64 / (to - from).as_secs_f64()
    }

    /// Checks that all errors have the status `UNAVAILABLE`, and occurred within `outage` after one of these faults.
    /// Returns the numbers of successful and failed calls.
    pub fn check_errors(&self, faults: &[Instant], outage: Duration) -> (usize, usize) {
        let is_expected = |failed: &&Timed<Error>| {
            failed.result.reason.row().grpc == tonic::Code::Unavailable && failed.overlaps(faults, outage)
        };
        let wrong: Vec<&Timed<Error>> = self.errors.iter().filter(|failed| !is_expected(failed)).collect();
        assert!(wrong.is_empty(), "{} unexpected errors: {:#?}", wrong.len(), &wrong[..wrong.len().min(10)]);
        (self.puts.len(), self.errors.len())
    }

    /// Reads the last version of each key through all of these nodes.
    pub async fn verify(&self, channels: &[Channel]) {
        for channel in channels {
            for (key, version) in &self.versions {
                let found = cluster::get(channel, key).await.unwrap();
                assert_eq!(found, Some(value(key, *version)));
            }
        }
    }
}

impl<T> Timed<T> {
    /// Returns whether the call overlaps the `outage` that follows any of these faults.
    fn overlaps(&self, faults: &[Instant], outage: Duration) -> bool {
        faults.iter().any(|fault| self.started < *fault + outage && self.started + self.took >= *fault)
    }
}
