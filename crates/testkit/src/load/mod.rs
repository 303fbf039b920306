//! A load that checks every response. No acknowledged write may be lost or applied twice, no read may be stale, and no
//! write may take effect after an error has said that it did not.
//!
//! Each writer owns its keys, and alternates between a write and a read, so the states that a [`Key`] may have are
//! known. A write whose outcome is unknown may take effect at any later time. Its key is then only read, and the writer
//! continues with a new one. Keys that several clients write are the subject of `rushkv-cli bench --check`.

mod calls;
mod key;
mod target;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use rushkv_client::error::{Error, Reason};
use rushkv_client::{Client, Precondition, Write};
use rushkv_protocol::random::Random;
use tokio::task::JoinHandle;
use tokio::time::{Interval, MissedTickBehavior, sleep};
use tonic::transport::Channel;

use crate::cluster::WAIT_MAX;
pub use calls::{Calls, Timing};
use key::Effect;
pub use key::Key;
pub use target::Target;

const KEYS_PER_WRITER: usize = 4;

/// The number of writers of a steady load, so that a slow call hardly lowers the rate.
const STEADY_WRITERS: u32 = 50;

/// The number of keys that are verified at a time. One by one, they would wait minutes behind the writers on a slow machine.
const CONCURRENT_READS: usize = 32;

/// Pause after an error before the next attempt.
const PAUSE: Duration = Duration::from_millis(20);

/// Writers that can be stopped and started again. Their keys keep their history.
pub struct Load {
    shared: Arc<Shared>,
    stopped: Vec<Writer>,
    running: Vec<JoinHandle<Writer>>,
    /// The number of acknowledged writes of each writer.
    progress: Vec<Arc<AtomicU64>>,
}

#[derive(Default)]
struct Shared {
    /// Each call goes to one of these, at random.
    targets: Mutex<Vec<Target>>,
    /// All keys, including those that are no longer written.
    keys: Mutex<Vec<Arc<Key>>>,
    calls: Mutex<Calls>,
    should_stop: AtomicBool,
}

impl Load {
    /// Creates writers of puts, deletes and batches, with and without preconditions, that write as fast as they can.
    /// The names of their keys start with `name`.
    pub fn new(name: &str, writers: u32) -> Load {
        let shared = Arc::new(Shared::default());
        let stopped: Vec<Writer> = (0..writers).map(|number| Writer::new(name, number, &shared)).collect();
        let progress = stopped.iter().map(|writer| writer.acknowledged.clone()).collect();
        Load { shared, stopped, running: Vec::new(), progress }
    }

    /// Starts single puts at a steady rate, whose latencies can be compared.
    pub fn start_steady(client: &Client, writes_per_second: u32) -> Load {
        let mut load = Load::new("steady", STEADY_WRITERS);
        let period = Duration::from_secs(1) * STEADY_WRITERS / writes_per_second;
        for (number, writer) in (0..).zip(&mut load.stopped) {
            let first = tokio::time::Instant::now() + period * number / STEADY_WRITERS;
            let mut pace = tokio::time::interval_at(first, period);
            pace.set_missed_tick_behavior(MissedTickBehavior::Skip);
            writer.pace = Some(pace);
        }
        *load.shared.targets.lock() = vec![Target::Cluster(client.clone())];
        load.spawn_writers();
        load
    }

    /// Sends all further calls to these nodes, and starts the writers if they are stopped. They continue after errors.
    pub fn run_on(&mut self, nodes: &[Channel]) {
        *self.shared.targets.lock() = nodes.iter().cloned().map(Target::Node).collect();
        self.spawn_writers();
    }

    fn spawn_writers(&mut self) {
        self.shared.should_stop.store(false, Ordering::Relaxed);
        self.running.extend(self.stopped.drain(..).map(|writer| tokio::spawn(writer.run())));
    }

    /// Waits until another `writes` writes of each writer are acknowledged.
    pub async fn advance(&self, writes: u64) {
        let goals: Vec<u64> =
            self.progress.iter().map(|count| count.load(Ordering::Relaxed) + writes).collect();
        let started = Instant::now();
        for (count, goal) in self.progress.iter().zip(goals) {
            while count.load(Ordering::Relaxed) < goal {
                assert!(!self.running.iter().any(JoinHandle::is_finished), "a check has failed");
                let is_late = started.elapsed() > Duration::from_secs(30);
                assert!(!is_late, "no write succeeds; the last error: {:?}", self.calls().errors.last());
                sleep(Duration::from_millis(1)).await;
            }
        }
    }

    /// Stops the writers. Panics if a check has failed.
    pub async fn stop(&mut self) {
        self.shared.should_stop.store(true, Ordering::Relaxed);
        for task in self.running.drain(..) {
            self.stopped.push(task.await.expect("every check passes"));
        }
    }

    /// Reads every key through each of these nodes. Retries reads that fail, because leaders may be changing.
    pub async fn verify(&self, nodes: &[Channel]) {
        for node in nodes {
            let target = &Target::Node(node.clone());
            let read = |key: Arc<Key>| async move {
                let started = Instant::now();
                while let Err(error) = key.read(target).await {
                    assert!(started.elapsed() < WAIT_MAX, "{} can't be read: {error}", key.name());
                    sleep(PAUSE).await;
                }
            };
            stream::iter(self.keys()).for_each_concurrent(CONCURRENT_READS, read).await;
        }
    }

    pub fn keys(&self) -> Vec<Arc<Key>> {
        self.shared.keys.lock().clone()
    }

    /// Returns the calls so far. The writers wait until the result is dropped.
    pub fn calls(&self) -> MutexGuard<'_, Calls> {
        self.shared.calls.lock()
    }

    /// Returns the number of acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        self.calls().writes.len()
    }
}

struct Writer {
    name: String,
    shared: Arc<Shared>,
    keys: Vec<Arc<Key>>,
    /// Makes each key and each value unique.
    counter: u64,
    random: Random,
    pace: Option<Interval>,
    acknowledged: Arc<AtomicU64>,
}

impl Writer {
    fn new(load: &str, number: u32, shared: &Arc<Shared>) -> Writer {
        let mut writer = Writer {
            name: format!("{load}-{number}"),
            shared: shared.clone(),
            keys: Vec::new(),
            counter: 0,
            random: Random(number.into()),
            pace: None,
            acknowledged: Arc::default(),
        };
        writer.keys = (0..KEYS_PER_WRITER).map(|_| writer.new_key()).collect();
        writer
    }

    fn unique_text(&mut self) -> String {
        self.counter += 1;
        format!("{}-{}", self.name, self.counter)
    }

    fn new_key(&mut self) -> Arc<Key> {
        let key = Arc::new(Key::new(self.unique_text()));
        self.shared.keys.lock().push(key.clone());
        key
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.random.next_u64() % bound as u64) as usize
    }

    fn any_target(&mut self) -> Target {
        let targets = self.shared.targets.lock().clone();
        targets[self.below(targets.len())].clone()
    }

    async fn run(mut self) -> Writer {
        while !self.shared.should_stop.load(Ordering::Relaxed) {
            if let Some(pace) = &mut self.pace {
                pace.tick().await;
            }
            // Write only after a read has succeeded, or a node that is down would use up a key with each attempt.
            let slot = self.below(KEYS_PER_WRITER);
            let target = self.any_target();
            let started = Instant::now();
            if let Err(error) = self.keys[slot].read(&target).await {
                self.record_error(started, error);
                sleep(PAUSE).await;
                continue;
            }
            let is_batch = self.pace.is_none() && self.below(5) == 0;
            let slots = if is_batch { 0..KEYS_PER_WRITER } else { slot..slot + 1 };
            self.write(slots.collect()).await;
        }
        self
    }

    /// Writes the keys at these positions of `keys` in one call.
    async fn write(&mut self, slots: Vec<usize>) {
        let writes: Vec<Write> = slots.iter().map(|slot| self.next_write(*slot)).collect();
        let holds: Vec<bool> =
            slots.iter().zip(&writes).map(|(slot, write)| self.keys[*slot].begin(write)).collect();
        let target = self.any_target();
        let started = Instant::now();
        let responses = target.write(&writes).await;
        for (at, response) in responses.into_iter().enumerate() {
            match self.keys[slots[at]].finish(&writes[at], holds[at], &response) {
                Effect::Written => {
                    self.shared.calls.lock().writes.push(Timing::since(started));
                    self.acknowledged.fetch_add(1, Ordering::Relaxed);
                }
                Effect::Nothing => {}
                Effect::Unknown => self.keys[slots[at]] = self.new_key(),
            }
            if let Err(error) = response
                && error.reason != Reason::PreconditionFailed
            {
                self.record_error(started, error);
            }
        }
    }

    fn next_write(&mut self, slot: usize) -> Write {
        let key = self.keys[slot].clone();
        let put = Write::put(key.name(), self.unique_text());
        let version = key.version();
        let unchanged = if version == 0 { Precondition::Absent } else { Precondition::Version(version) };
        if self.pace.is_some() {
            return put.only_if(unchanged);
        }
        match self.below(10) {
            0 => Write::delete(key.name()),
            1 if version > 0 => Write::delete(key.name()).only_if(unchanged),
            2 | 3 => put.only_if(unchanged),
            // This one must fail.
            4 => put.only_if(Precondition::Version(version + 7)),
            _ => put,
        }
    }

    fn record_error(&self, started: Instant, error: Error) {
        self.shared.calls.lock().errors.push((Timing::since(started), error));
    }
}
