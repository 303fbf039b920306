//! The load generator. Each client sends its next request as soon as it receives the previous response, or at a fixed
//! rate.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rushkv_protocol::random::Random;
use rushkv_tools::cli::bench::load::{Values, Zipf, spread};
use serde_json::{Value, json};

use crate::target::{Target, Targets};
use crate::{Result, Server, Work};

const PREFIX: &str = "bench:";

/// Number of records in a batch. This is etcd's default limit for the operations in a transaction.
const BATCH: u64 = 128;
const PIPELINED: u64 = 16;
const SCANNED: u64 = 100;
const HOT_KEYS: u64 = 10;

#[derive(Debug, Clone)]
pub struct Load {
    pub server: Server,
    pub work: Work,
    pub clients: u64,
    pub duration: Duration,
    /// Total number of requests per second. If `None`, requests are sent as fast as possible.
    pub rate: Option<f64>,
}

struct Shared {
    load: Load,
    values: Values,
    zipf: Option<Zipf>,
    started: Instant,
}

impl Load {
    /// Runs the load, and returns the rates and latencies.
    pub async fn run(self) -> Result<Value> {
        let targets = Targets::connect(&self.server).await?;
        let mut connections = Vec::new();
        for client in 0..self.clients {
            connections.push(targets.of(client).await?);
        }
        let values = Values::new(self.server.value_bytes);
        let zipf = (self.work == Work::Mixed).then(|| Zipf::new(self.server.keys));
        let shared = Arc::new(Shared { load: self, values, zipf, started: Instant::now() });
        let each = |(number, target)| tokio::spawn(client(shared.clone(), target, number));
        let tasks: Vec<_> = (0..).zip(connections).map(each).collect();
        let (mut latencies, mut items) = (Vec::new(), 0);
        let mut calls_min = usize::MAX;
        for task in tasks {
            let (client_latencies, client_items) = task.await??;
            calls_min = calls_min.min(client_latencies.len());
            latencies.extend(client_latencies);
            items += client_items;
        }
        let elapsed = shared.started.elapsed().as_secs_f64();
        if latencies.is_empty() {
            return Err("no request completed in time".into());
        }
        latencies.sort_unstable();
        let ms = |share: f64| {
            let at = ((latencies.len() - 1) as f64 * share) as usize;
            (latencies[at].as_secs_f64() * 1e6).round() / 1e3
        };
        Ok(json!({
            "clients": shared.load.clients,
            "seconds": (elapsed * 1e3).round() / 1e3,
            "calls": latencies.len(),
            "calls_of_slowest_client": calls_min,
            "items": items,
            "per_s": (items as f64 / elapsed).round(),
            "p50_ms": ms(0.5),
            "p99_ms": ms(0.99),
            "p999_ms": ms(0.999),
            "max_ms": ms(1.0),
        }))
    }
}

/// Runs one client. Returns the latency of each request, and the total number of records.
async fn client(shared: Arc<Shared>, mut target: Target, number: u64) -> Result<(Vec<Duration>, u64)> {
    let load = &shared.load;
    let mut rng = Random::new(number);
    let (mut latencies, mut items) = (Vec::new(), 0);
    let interval = load.rate.map(|rate| Duration::from_secs_f64(load.clients as f64 / rate));
    // Spread the clients' requests evenly over the interval.
    let mut due = shared.started + interval.unwrap_or_default().mul_f64(number as f64 / load.clients as f64);
    let end = shared.started + load.duration;
    loop {
        let started = match interval {
            Some(interval) => {
                tokio::time::sleep_until(due.into()).await;
                let this = due;
                due += interval;
                this
            }
            None => Instant::now(),
        };
        if started >= end {
            return Ok((latencies, items));
        }
        items += shared.call(&mut target, &mut rng).await?;
        latencies.push(started.elapsed());
    }
}

impl Shared {
    /// Sends one request, and returns the number of records in it.
    async fn call(&self, target: &mut Target, rng: &mut Random) -> Result<u64> {
        let keys = self.load.server.keys;
        match self.load.work {
            Work::Put => target.put(self.record(rng.below(keys), rng)).await.map(|()| 1),
            Work::Get => target.get(self.record(rng.below(keys), rng)).await.map(|()| 1),
            Work::Mixed => {
                let number = self.zipf.as_ref().map_or(0, |zipf| zipf.key(rng));
                let record = self.record(number, rng);
                match rng.below(5) {
                    0 => target.put(record).await.map(|()| 1),
                    _ => target.get(record).await.map(|()| 1),
                }
            }
            Work::TxnPair => {
                let quarter = |(key, _): &(Bytes, Bytes)| rushkv_protocol::partitioning::hash(key) >> 62;
                let first = self.record(rng.below(keys), rng);
                let mut second = first.clone();
                while quarter(&second) == quarter(&first) {
                    second = self.record(rng.below(keys), rng);
                }
                target.put_both([first, second]).await.map(|()| 1)
            }
            Work::TxnHot => {
                let first = rng.below(HOT_KEYS);
                let second = (first + 1 + rng.below(HOT_KEYS - 1)) % HOT_KEYS;
                target.put_both([first, second].map(|number| self.record(number, rng))).await.map(|()| 1)
            }
            Work::Batch => self.batch(target, rng, BATCH).await,
            Work::Pipeline => self.batch(target, rng, PIPELINED).await,
            Work::Scan => {
                let count = target.scan(key(rng.below(keys - SCANNED)), SCANNED).await?;
                if count != SCANNED {
                    return Err(format!("a scan of {SCANNED} records returned {count}").into());
                }
                Ok(count)
            }
        }
    }

    fn record(&self, number: u64, rng: &mut Random) -> (Bytes, Bytes) {
        (key(number), self.values.pick(rng.next_u64()))
    }

    async fn batch(&self, target: &mut Target, rng: &mut Random, count: u64) -> Result<u64> {
        let keys = self.load.server.keys;
        // Use distinct keys, because an etcd transaction must not contain a key twice.
        let records = spread(rng.below(keys), count, keys).map(|number| self.record(number, rng)).collect();
        target.batch(records).await.map(|()| count)
    }
}

fn key(number: u64) -> Bytes {
    rushkv_tools::cli::bench::load::key(PREFIX, number).into()
}

/// Writes each key once.
pub async fn fill(server: &Server) -> Result<()> {
    let mut target = Targets::connect(server).await?.of(0).await?;
    let values = Values::new(server.value_bytes);
    let mut rng = Random::new(1);
    let numbers: Vec<u64> = (0..server.keys).collect();
    for batch in numbers.chunks(BATCH as usize) {
        target.batch(batch.iter().map(|&n| (key(n), values.pick(rng.next_u64()))).collect()).await?;
    }
    Ok(())
}
