//! Implements the command `bench`, which measures the performance of a cluster or, with `--check`, checks its
//! responses.
//!
//! The load is a closed loop: each client sends its next call when the previous one has completed. A slow server
//! therefore receives fewer calls, and the latencies differ from those at a constant request rate. Failed calls are
//! counted by reason, and are not included in the latencies.

mod check;
pub(super) mod histogram;
mod http;
pub mod load;
mod report;
mod tags;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Session;
use super::args::{Bench, Workload};
use crate::history::Recorder;
use crate::terminal::fault::EXIT_CHECK_FAILED;
use crate::terminal::{Fault, Outcome, Printer};
use load::{Values, Zipf, key, spread};
use report::{Kind, Measurements};
use rushkv_client::error::{Error, Happened, Reason};
use rushkv_client::{Client, ScanOptions, Write};
use rushkv_protocol::limits::{BATCH_OPERATIONS_MAX, MESSAGE_BYTES_MAX};
use rushkv_protocol::random::Random;

/// How long a client pauses after a failed call. Without this pause, clients would run in a busy loop while a server is
/// down.
const FAILURE_PAUSE: Duration = Duration::from_millis(10);

/// Default number of keys. With `--check`, there are only a few keys, so that calls on the same key overlap.
const KEYS: u64 = 100_000;
const KEYS_CHECKED: u64 = 10;

/// Default number of records per batch and per scan, as in `benches/peers`. By default, etcd allows 128 operations in a
/// transaction.
const BATCH_RECORDS: u64 = 128;
const SCAN_RECORDS: u64 = 100;

/// Default percentage of gets in the mixed workload.
const READ_PERCENT: u8 = 50;

/// Number of concurrent batches when keys are written before the measurement or deleted after it.
const CONCURRENT_BATCHES: usize = 8;

/// Maximum number of attempts to delete keys if the outcome is unknown.
const DELETE_ATTEMPTS_MAX: usize = 5;

pub(super) async fn run(session: &mut Session, args: Bench) -> Outcome {
    let args = Settings::new(args)?;
    let client = session.client.with_connections(usize::from(args.connections))?;
    let printer = &mut session.printer;
    let values = Values::new(usize::try_from(args.value_size).unwrap_or(usize::MAX));
    if !args.reuse {
        check_prefix_is_unused(&client, &args).await?;
    }
    warn_about_unoptimised_nodes(&client, printer).await;
    if args.check {
        // The check assumes that no key exists at the start.
        if args.reuse {
            write_all_keys(&client, &args, 1, |_, key| Write::delete(key)).await?;
        }
    } else if matches!(args.workload, Workload::Get | Workload::Mixed | Workload::Scan) {
        printer.message(&format!("writing {} keys for the reads", args.keys));
        write_all_keys(&client, &args, 1, |number, key| Write::put(key, values.pick(number))).await?;
    }
    let http = match args.http {
        true => Some(http::HttpClient::new(client.endpoints(), client.cluster_id().await?)),
        false => None,
    };
    if let Some(http) = &http {
        // Otherwise, the check would pass on a secured cluster without a single call over HTTP.
        http.get(key(&args.prefix, 0).into()).await?;
    }
    let shared = Arc::new(Shared {
        http,
        client: client.clone(),
        multi_key_client: client.with_connections(usize::from(args.connections))?,
        prefix: args.prefix.clone(),
        keys: args.keys,
        workload: args.workload,
        read_percent: u64::from(args.read_percent.unwrap_or(READ_PERCENT)),
        records: args.records,
        batch_max: args.batch_max,
        zipf: args.zipf.then(|| Zipf::new(args.keys)),
        values,
        until: Instant::now() + args.duration,
        calls_left: AtomicU64::new(args.count.unwrap_or(u64::MAX)),
        done: AtomicU64::new(0),
        failed: AtomicU64::new(0),
        is_stopped: AtomicBool::new(false),
        recorder: args.check.then(Recorder::default),
        tags: tags::Tags::new(&args.prefix),
    });
    let started = Instant::now();
    let mut clients = JoinSet::new();
    for number in 0..args.clients {
        clients.spawn(run_client(shared.clone(), number));
    }
    let load = async { (collect(clients, &shared, printer, started).await, started.elapsed().as_secs_f64()) };
    let ((measurements, seconds), watched) = match args.check {
        true => shared.tags.watch_during(&client, load).await,
        false => (load.await, Ok(tags::Watched::Changes)),
    };
    let measurements = measurements?;
    let unchecked = match watched {
        Err(error) if error.reason == Reason::Unimplemented => {
            printer.message("warning: the server has no watches, so none was checked");
            None
        }
        Err(error) => Some(Fault::Local(format!("the check did not finish for the watch: {error}"))),
        Ok(tags::Watched::FinalRecords) => {
            printer.message(
                "warning: the watch started only after the load, so only its final records were checked",
            );
            None
        }
        Ok(tags::Watched::Changes) => None,
    };
    let mut keys_left = None;
    if !args.keep {
        printer.progress("deleting the keys");
        let deletion = write_all_keys(&client, &args, DELETE_ATTEMPTS_MAX, |_, key| Write::delete(key)).await;
        printer.progress("");
        if let Err(fault) = deletion {
            let Settings { args: Bench { prefix, .. }, keys, .. } = &args;
            printer.message(&format!(
                "failed to delete all keys with the prefix {prefix:?} ({fault}); to delete them, run the same command \
                 with --reuse --keys {keys}"
            ));
            keys_left = Some(fault);
        }
    }
    // All clients have ended and dropped their references.
    let shared =
        Arc::into_inner(shared).ok_or_else(|| Fault::Local("a client is still running".to_string()))?;
    let report = shared.recorder.map(|recorder| check::check(recorder, &shared.tags, printer));
    let printed = measurements.print(&args, seconds, report.as_ref(), printer);
    let is_empty = measurements.is_empty();
    // The results determine the exit code even if they could not be printed.
    match (measurements.last_error, report) {
        (Some(error), _) if is_empty => Err(error.into()),
        (_, Some(report)) if !report.violations.is_empty() => Ok(EXIT_CHECK_FAILED),
        (_, Some(report)) if !report.undecided.is_empty() => {
            Err(Fault::Local("the check did not finish for some keys".to_string()))
        }
        _ => unchecked.or(keys_left).map_or(printed.map(|()| 0), Err),
    }
}

/// The arguments, and values that are derived from them.
struct Settings {
    args: Bench,
    keys: u64,
    /// Number of records per call.
    records: u64,
    /// Maximum number of writes in a batch.
    batch_max: u64,
}

impl std::ops::Deref for Settings {
    type Target = Bench;

    fn deref(&self) -> &Bench {
        &self.args
    }
}

impl Settings {
    fn new(mut args: Bench) -> Result<Settings, Fault> {
        if args.check {
            if args.workload != Workload::Mixed {
                return Err(Fault::Usage(
                    "--check has its own workload; omit the argument WORKLOAD".to_string(),
                ));
            }
            if args.value_size < check::VALUE_BYTES_MIN {
                let least = check::VALUE_BYTES_MIN;
                return Err(Fault::Usage(format!("--check needs values of at least {least} bytes")));
            }
            if args.count.is_some_and(|count| count > check::CALLS_MAX) {
                let most = check::CALLS_MAX;
                return Err(Fault::Usage(format!(
                    "--check keeps all calls in memory; the limit of --count is {most}"
                )));
            }
            args.count.get_or_insert(check::CALLS_MAX);
        }
        if args.read_percent.is_some() && args.workload != Workload::Mixed {
            return Err(Fault::Usage("--read-percent requires the workload mixed".to_string()));
        }
        let records = match args.workload {
            Workload::Batch | Workload::Scan if args.zipf => {
                return Err(Fault::Usage("--zipf requires the workload put, get or mixed".to_string()));
            }
            Workload::Batch => args.records.unwrap_or(BATCH_RECORDS),
            Workload::Scan => args.records.unwrap_or(SCAN_RECORDS),
            Workload::Put | Workload::Get | Workload::Mixed if args.records.is_some() => {
                return Err(Fault::Usage("--records requires the workload batch or scan".to_string()));
            }
            Workload::Put | Workload::Get | Workload::Mixed => 1,
        };
        let record_bytes = args.value_size + key(&args.prefix, 0).len() as u64;
        let batch_max = (MESSAGE_BYTES_MAX as u64 / record_bytes).min(BATCH_OPERATIONS_MAX as u64);
        if args.workload == Workload::Batch && records > batch_max {
            return Err(Fault::Usage(format!(
                "a batch has at most {batch_max} records of this size; reduce --records or --value-size"
            )));
        }
        let keys = args.keys.unwrap_or(if args.check { KEYS_CHECKED } else { KEYS });
        if records > keys {
            return Err(Fault::Usage(format!(
                "each call has {records} records; increase --keys to at least {records}"
            )));
        }
        // Use no more keys than the calls can access. Any others would be written and deleted for nothing.
        let keys = keys.min(args.count.unwrap_or(u64::MAX).saturating_mul(records)).max(1);
        Ok(Settings { args, keys, records, batch_max })
    }
}

/// Prints a warning if the results will understate what the cluster can do.
async fn warn_about_unoptimised_nodes(client: &Client, printer: &mut Printer) {
    let nodes = match client.nodes().await {
        Ok(nodes) => nodes,
        // The benchmark itself does not need this call, nor the right to make it.
        Err(error) => {
            return printer.message(&format!("can't check whether the servers are optimised: {error}"));
        }
    };
    let names: Vec<&str> = nodes.iter().filter(|node| node.is_unoptimised).map(|node| &*node.name).collect();
    if !names.is_empty() {
        printer.message(&format!(
            "warning: the server is an unoptimised build on {}, and several times slower; to measure performance, \
             restart it with `make run MODE=release` or `MODE=release ./run_cluster.sh`",
            names.join(", ")
        ));
    }
}

/// Returns an error if there are keys with the prefix, because the benchmark would overwrite and delete them.
async fn check_prefix_is_unused(client: &Client, args: &Settings) -> Result<(), Fault> {
    let options = ScanOptions { keys_only: true, limit: Some(1), ..ScanOptions::prefix(args.prefix.clone()) };
    let mut found = std::pin::pin!(client.scan(options));
    match found.next().await {
        None => Ok(()),
        Some(Err(error)) => Err(error.into()),
        Some(Ok(record)) => {
            let message = format!(
                "key {:?} already exists, and bench overwrites and deletes keys with the prefix {:?}; use another \
                 --prefix, or confirm with --reuse",
                record.key.escape_ascii().to_string(),
                args.prefix
            );
            Err(Error::new(Reason::InvalidArgument, message).into())
        }
    }
}

/// The state that all clients share.
struct Shared {
    client: Client,
    /// The connections for clients that send only multi-key calls. Only used with `--check`.
    multi_key_client: Client,
    http: Option<http::HttpClient>,
    prefix: String,
    keys: u64,
    workload: Workload,
    read_percent: u64,
    /// Number of records per batch or scan.
    records: u64,
    batch_max: u64,
    zipf: Option<Zipf>,
    values: Values,
    until: Instant,
    calls_left: AtomicU64,
    done: AtomicU64,
    failed: AtomicU64,
    is_stopped: AtomicBool,
    /// Records the calls for `--check`.
    recorder: Option<Recorder>,
    tags: tags::Tags,
}

impl Shared {
    /// Reserves the next call. Returns false if the measurement has ended.
    fn take_call(&self) -> bool {
        if self.is_stopped.load(Ordering::Relaxed) || Instant::now() >= self.until {
            return false;
        }
        let take = |left: u64| left.checked_sub(1);
        self.calls_left.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }
}

/// Runs one client until the end of the measurement.
async fn run_client(shared: Arc<Shared>, number: u32) -> Measurements {
    let mut measurements = Measurements::default();
    let mut rng = Random::new(u64::from(number));
    let mut checked = shared.recorder.as_ref().map(|recorder| check::Client::new(&shared, recorder, number));
    while shared.take_call() {
        let result = match &mut checked {
            Some(client) => client.call(&mut rng, &mut measurements).await,
            None => call(&shared, &mut rng, &mut measurements).await,
        };
        match result {
            Ok(()) => drop(shared.done.fetch_add(1, Ordering::Relaxed)),
            Err(error) => {
                measurements.add_error(error);
                shared.failed.fetch_add(1, Ordering::Relaxed);
                sleep(FAILURE_PAUSE).await;
            }
        }
    }
    measurements
}

async fn call(
    shared: &Shared,
    rng: &mut Random,
    measurements: &mut Measurements,
) -> rushkv_client::error::Result<()> {
    match shared.workload {
        Workload::Batch => batch(shared, rng, measurements).await,
        Workload::Scan => scan(shared, rng, measurements).await,
        Workload::Put | Workload::Get | Workload::Mixed => single(shared, rng, measurements).await,
    }
}

async fn single(
    shared: &Shared,
    rng: &mut Random,
    measurements: &mut Measurements,
) -> rushkv_client::error::Result<()> {
    let number = match &shared.zipf {
        Some(zipf) => zipf.key(rng),
        None => rng.below(shared.keys),
    };
    let key = key(&shared.prefix, number);
    let is_get = match shared.workload {
        Workload::Mixed => rng.below(100) < shared.read_percent,
        workload => workload == Workload::Get,
    };
    let started = Instant::now();
    if is_get {
        shared.client.get(key).await?;
        measurements.record(Kind::Get, started.elapsed(), 1);
    } else {
        shared.client.put(key, shared.values.pick(rng.next_u64())).await?;
        measurements.record(Kind::Put, started.elapsed(), 1);
    }
    Ok(())
}

async fn batch(
    shared: &Shared,
    rng: &mut Random,
    measurements: &mut Measurements,
) -> rushkv_client::error::Result<()> {
    let numbers = spread(rng.below(shared.keys), shared.records, shared.keys);
    let put = |number| Write::put(key(&shared.prefix, number), shared.values.pick(rng.next_u64()));
    let puts: Vec<Write> = numbers.map(put).collect();
    let started = Instant::now();
    for outcome in shared.client.batch_write(&puts).await? {
        outcome?;
    }
    measurements.record(Kind::Batch, started.elapsed(), shared.records);
    Ok(())
}

async fn scan(
    shared: &Shared,
    rng: &mut Random,
    measurements: &mut Measurements,
) -> rushkv_client::error::Result<()> {
    // Start early enough in the key range for the scan to reach its limit.
    let start = key(&shared.prefix, rng.below(shared.keys - shared.records + 1)).into();
    let options =
        ScanOptions { start, limit: Some(shared.records), ..ScanOptions::prefix(shared.prefix.clone()) };
    let started = Instant::now();
    let records = shared.client.scan(options).try_fold(0, async |count, _| Ok(count + 1)).await?;
    measurements.record(Kind::Scan, started.elapsed(), records);
    Ok(())
}

/// Waits for all clients, and prints the progress every second. Ctrl-C and SIGTERM end the measurement early.
async fn collect(
    mut clients: JoinSet<Measurements>,
    shared: &Shared,
    printer: &mut Printer,
    started: Instant,
) -> Result<Measurements, Fault> {
    let mut measurements = Measurements::default();
    let mut tick = tokio::time::interval(Duration::from_secs(1));
    let mut last = 0;
    let mut interrupts = crate::terminal::signals::Listener::interrupts();
    loop {
        tokio::select! {
            client = clients.join_next() => match client {
                None => break,
                Some(Ok(one)) => measurements.merge(one),
                Some(Err(error)) => return Err(Fault::Local(format!("a client failed: {error}"))),
            },
            _ = tick.tick() => {
                let done = shared.done.load(Ordering::Relaxed);
                let failed = shared.failed.load(Ordering::Relaxed);
                let seconds = started.elapsed().as_secs();
                printer.progress(&format!("{seconds:>4} s  {:>8} calls/s  {failed} failed", done - last));
                last = done;
            },
            _ = interrupts.next(), if !shared.is_stopped.load(Ordering::Relaxed) => {
                shared.is_stopped.store(true, Ordering::Relaxed);
            }
        }
    }
    printer.progress("");
    Ok(measurements)
}

/// Writes to all keys of the benchmark in batches. `op` returns the operation for a key, given the key's number and
/// name.
///
/// A batch with an unknown outcome is sent up to `attempts_max` times. Allow more than one attempt only if the keys are
/// not written again afterwards, because a delayed attempt could overwrite the new values.
async fn write_all_keys(
    client: &Client,
    args: &Settings,
    attempts_max: usize,
    op: impl Fn(u64, String) -> Write,
) -> Result<(), Fault> {
    // Limit the size of a batch to about 1 MiB.
    let batch = (1024 * 1024 / (args.value_size + args.prefix.len() as u64 + 64)).clamp(1, 1000);
    let starts = (0..args.keys).step_by(usize::try_from(batch).unwrap_or(1));
    let batches = starts.map(|start| {
        let keys = start..(start + batch).min(args.keys);
        keys.map(|number| op(number, key(&args.prefix, number))).collect::<Vec<Write>>()
    });
    // With `--check`, this function only deletes.
    stream::iter(batches.chain(args.check.then(|| tags::Tags::new(&args.prefix).deletes())))
        .map(|ops| async move {
            let mut attempts = 1;
            loop {
                let failed: Vec<Error> = match client.batch_write(&ops).await {
                    Ok(all) => all.into_iter().filter_map(Result::err).collect(),
                    Err(error) => vec![error],
                };
                if attempts == attempts_max
                    || failed.iter().all(|error| error.happened() != Happened::Unknown)
                {
                    return failed.into_iter().next().map_or(Ok(()), Err);
                }
                attempts += 1;
            }
        })
        .buffer_unordered(CONCURRENT_BATCHES)
        .try_collect::<()>()
        .await?;
    Ok(())
}
