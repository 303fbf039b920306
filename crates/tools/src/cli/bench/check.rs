//! Implements `bench --check`, which records all calls and their responses, and checks them for linearizability.
//!
//! The load consists of gets, puts, deletes and conditional writes on one or several keys, and of scans. There are only
//! a few keys, so that calls overlap.
//!
//! Each key is checked separately. A call on several keys counts as one operation per key, and each of them may take
//! effect at a different time during the call. Transactions have keys of their own, and are checked per tag, together
//! with a watch.
//!
//! Each put writes a unique number at the start of the value, so that a read shows which put it returned. The last key
//! is a counter, if the cluster supports them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use serde_json::json;

use super::Shared;
use super::http::HttpClient;
use super::load::key;
use super::report::{Kind, Measurements};
use super::tags::Tags;
use crate::history::{self, Answer, Call, Condition, InFlight, Recorder, Report};
use crate::terminal::Printer;
use rushkv_client::error::{Error, Happened, Reason, Result};
use rushkv_client::{Outcome, Precondition, PutOptions, Record, ScanOptions, Write};
use rushkv_protocol::Action;
use rushkv_protocol::random::Random;

/// Maximum number of calls in a history. The history is kept in memory, and needs about 100 bytes per call and key.
pub(super) const CALLS_MAX: u64 = 10_000_000;

/// Maximum number of search steps per key. This many steps take a few seconds.
const BUDGET: u64 = 50_000_000;

/// Size of the unique number in a value, in bytes.
pub(super) const VALUE_BYTES_MIN: u64 = 8;

/// One in every `MULTI_KEY_CLIENT_INTERVAL` clients sends only multi-key calls.
const MULTI_KEY_CLIENT_INTERVAL: u32 = 8;

/// Maximum number of keys in a multi-key call.
const KEYS_PER_CALL_MAX: u64 = 4;

/// Percentage of writes that expire, and their time to live. The time is short, so that many records expire even though
/// the keys are written all the time.
const EXPIRING_PERCENT: u64 = 4;
const TTL: Duration = Duration::from_millis(20);

/// A version that no key has.
const NO_VERSION: u64 = u64::MAX;

/// Represents a value that no put has written.
const FOREIGN_VALUE: u64 = u64::MAX - 1;

/// One of the clients that generate the load.
pub(super) struct Client<'a> {
    shared: &'a Shared,
    /// The connections that this client uses.
    client: &'a rushkv_client::Client,
    /// If set, it takes the calls for single keys and the batches of writes.
    http: Option<&'a HttpClient>,
    recorder: &'a Recorder,
    number: u32,
    /// Maximum number of writes in a batch.
    writes_max: u64,
    /// Number of puts so far.
    puts: u64,
    /// The last version of each key that this client has seen.
    versions: BTreeMap<u64, u64>,
}

impl<'a> Client<'a> {
    pub(super) fn new(shared: &'a Shared, recorder: &'a Recorder, number: u32) -> Client<'a> {
        let writes_max = shared.batch_max.min(KEYS_PER_CALL_MAX);
        let client = if uses_several_keys(number) { &shared.multi_key_client } else { &shared.client };
        let http = shared.http.as_ref().filter(|_| number.is_multiple_of(4));
        Client { shared, client, http, recorder, number, writes_max, puts: 0, versions: BTreeMap::new() }
    }

    /// Sends one call, and records the response for each of its keys. A failed precondition is a valid response.
    pub(super) async fn call(&mut self, rng: &mut Random, measurements: &mut Measurements) -> Result<()> {
        let kind = if uses_several_keys(self.number) { rng.below(20) } else { rng.below(100) };
        match kind {
            0..10 => self.write_batch(rng, measurements).await,
            10..15 => self.read_batch(rng, measurements).await,
            15..20 => self.scan(rng, measurements).await,
            20..30 => {
                let began = Instant::now();
                self.shared
                    .tags
                    .call(self.client, rng)
                    .await
                    .map(|()| measurements.record(Kind::Txn, began.elapsed(), 1))
            }
            _ => self.single(rng, measurements).await,
        }
    }

    async fn single(&mut self, rng: &mut Random, measurements: &mut Measurements) -> Result<()> {
        let is_get = rng.below(100) < self.shared.read_percent;
        let at = rng.below(self.shared.keys);
        let call = if is_get { Call::Get } else { self.random_write(at, rng) };
        let operation = self.begin(at, call);
        let began = Instant::now();
        let result = self.send(&operation).await;
        let took = began.elapsed();
        let kind = if is_get { Kind::Get } else { Kind::Put };
        self.record(vec![(operation, result)])?;
        measurements.record(self.http.map_or(kind, |_| Kind::Http), took, 1);
        Ok(())
    }

    async fn write_batch(&mut self, rng: &mut Random, measurements: &mut Measurements) -> Result<()> {
        let numbers: Vec<u64> = self.select_keys(rng, self.writes_max).collect();
        let calls: Vec<Call> = numbers.iter().map(|at| self.random_write(*at, rng)).collect();
        let operations: Vec<Operation> =
            numbers.iter().zip(&calls).map(|(at, call)| self.begin(*at, *call)).collect();
        let ops: Vec<Write> = operations.iter().filter_map(|one| self.op(one)).collect();
        let began = Instant::now();
        let outcomes = match self.http {
            Some(http) => http.batch_write(&ops).await,
            None => self.client.batch_write(&ops).await,
        };
        let took = began.elapsed();
        self.record(per_key(operations, outcomes, answer_to_write))?;
        measurements.record(self.http.map_or(Kind::Batch, |_| Kind::Http), took, ops.len() as u64);
        Ok(())
    }

    async fn read_batch(&mut self, rng: &mut Random, measurements: &mut Measurements) -> Result<()> {
        let operations: Vec<Operation> =
            self.select_keys(rng, KEYS_PER_CALL_MAX).map(|at| self.begin(at, Call::Get)).collect();
        let keys: Vec<Bytes> = operations.iter().map(|one| one.key.clone().into()).collect();
        let began = Instant::now();
        let found = self.client.batch_get(&keys).await;
        let took = began.elapsed();
        let read = per_key(operations, found, |_, found| found.map(|record| self.read(record.as_ref())));
        self.record(read)?;
        measurements.record(Kind::BatchGet, took, keys.len() as u64);
        Ok(())
    }

    /// Scans a few consecutive keys. Keys that are not in the result do not exist.
    async fn scan(&mut self, rng: &mut Random, measurements: &mut Measurements) -> Result<()> {
        let first = rng.below(self.shared.keys);
        let end = (first + KEYS_PER_CALL_MAX).min(self.shared.keys);
        let operations: Vec<Operation> = (first..end).map(|at| self.begin(at, Call::Get)).collect();
        let bound = |at| Bytes::from(key(&self.shared.prefix, at));
        let options = ScanOptions { start: bound(first), end: bound(end), ..ScanOptions::default() };
        let mut records: Vec<Record> = Vec::new();
        let began = Instant::now();
        let scanned = self.client.scan(options).try_for_each(|record| {
            records.push(record);
            std::future::ready(Ok(()))
        });
        let ended = scanned.await;
        let took = began.elapsed();
        let answers = self.scanned(operations, &records, &ended);
        self.record(answers)?;
        measurements.record(Kind::Scan, took, end - first);
        Ok(())
    }

    /// Returns the response for each key of a scan.
    ///
    /// If the scan failed, the records before the error are valid, but a missing record does not mean that the key does
    /// not exist. If the result contains unordered, duplicate or unrequested keys, all responses are replaced by a
    /// value that no put has written, so that the check fails.
    fn scanned(
        &self,
        operations: Vec<Operation>,
        records: &[Record],
        ended: &Result<()>,
    ) -> Vec<(Operation, Result<Answer>)> {
        let is_requested = |record: &Record| operations.iter().any(|one| record.key == one.key.as_bytes());
        let is_valid =
            records.is_sorted_by(|one, next| one.key < next.key) && records.iter().all(is_requested);
        let of = |one: Operation| {
            let record = records.iter().find(|record| record.key == one.key.as_bytes());
            let answer = match (record, ended) {
                _ if !is_valid => Ok(Answer::Found { value: FOREIGN_VALUE, version: 0, revision: 0 }),
                (None, Err(error)) => Err(error.clone()),
                (record, _) => Ok(self.read(record)),
            };
            (one, answer)
        };
        operations.into_iter().map(of).collect()
    }

    /// Selects several different keys for one call.
    fn select_keys(&self, rng: &mut Random, most: u64) -> impl Iterator<Item = u64> + use<> {
        let keys = self.shared.keys;
        let first = rng.below(keys);
        let count = (2 + rng.below(KEYS_PER_CALL_MAX - 1)).min(keys).min(most);
        (first..first + count).map(move |at| at % keys)
    }

    fn begin(&self, at: u64, call: Call) -> Operation {
        let started = self.recorder.start(self.number, call);
        Operation { at, key: key(&self.shared.prefix, at), call, started }
    }

    /// Records the responses, and returns the first error.
    fn record(&mut self, answers: Vec<(Operation, Result<Answer>)>) -> Result<()> {
        let mut failed = Ok(());
        for (Operation { at, key, call, started }, result) in answers {
            self.recorder.end(&key, started, answer(call, &result));
            match result {
                Ok(
                    Answer::Found { version, .. }
                    | Answer::Written { version, .. }
                    | Answer::Added { version, .. },
                ) => {
                    self.versions.insert(at, version);
                }
                Ok(Answer::Refused { current_version }) => {
                    self.versions.insert(at, current_version);
                }
                Ok(_) => drop(self.versions.remove(&at)),
                Err(error) => failed = failed.and(Err(error)),
            }
        }
        failed
    }

    fn random_write(&mut self, key: u64, rng: &mut Random) -> Call {
        let is_counter = key > 0 && key == self.shared.keys - 1;
        if rng.below(100) < EXPIRING_PERCENT {
            let lives_ns = TTL.as_nanos() as u64;
            if is_counter || rng.below(2) == 0 {
                return Call::Touch { lives_ns };
            }
            return Call::PutExpiring { value: self.next_value(), lives_ns };
        }
        let known = self.versions.get(&key).copied().filter(|version| *version > 0);
        let condition = known.map_or(Condition::Absent, Condition::Version);
        let kind = rng.below(100);
        if kind < 15 {
            let condition = if kind < 5 && known.is_some() { condition } else { Condition::None };
            return Call::Delete { condition };
        }
        if is_counter {
            return Call::Add { delta: 1 };
        }
        Call::Put { value: self.next_value(), condition: if kind < 50 { condition } else { Condition::None } }
    }

    /// Returns a number that no other put writes.
    fn next_value(&mut self) -> u64 {
        self.puts += 1;
        u64::from(self.number) << 40 | self.puts
    }

    /// Returns `None` for a read.
    fn op(&self, operation: &Operation) -> Option<Write> {
        let key = operation.key.clone();
        Some(match operation.call {
            Call::Get => return None,
            Call::Put { value, condition } => {
                Write::put(key, self.value(value)).only_if(precondition(condition))
            }
            Call::PutExpiring { value, .. } => Write::put_with(
                key,
                self.value(value),
                PutOptions { ttl: Some(TTL), ..PutOptions::default() },
            ),
            Call::Touch { .. } => Write::touch(key, TTL),
            Call::Delete { condition } => Write::delete(key).only_if(precondition(condition)),
            Call::Add { delta } => Write::new(key, Action::Add { delta: delta.cast_signed(), ttl_ms: None }),
        })
    }

    /// Sends a call on one key.
    async fn send(&self, operation: &Operation) -> Result<Answer> {
        let read = |record: Option<Record>| self.read(record.as_ref());
        match (self.op(operation), self.http) {
            (Some(write), None) => answer_to_write(operation.call, self.client.write(write).await),
            (Some(write), Some(http)) => answer_to_write(operation.call, http.write(write).await),
            (None, None) => self.client.get(operation.key.clone()).await.map(read),
            (None, Some(http)) => http.get(operation.key.clone().into()).await.map(read),
        }
    }

    fn read(&self, record: Option<&Record>) -> Answer {
        record.map_or(Answer::Missing, |record| self.found(record))
    }

    /// Returns the value for a put. The whole value depends on the number, so that a truncated or mixed value is
    /// detected.
    fn value(&self, number: u64) -> Bytes {
        let mut value = self.shared.values.pick(number).to_vec();
        value[..8].copy_from_slice(&number.to_le_bytes());
        value.into()
    }

    fn found(&self, record: &Record) -> Answer {
        let number = record.value.first_chunk().map_or(FOREIGN_VALUE, |bytes| u64::from_le_bytes(*bytes));
        let is_whole = number < FOREIGN_VALUE && record.value == self.value(number);
        // The value of a counter is text. The values of puts are not, because they contain zeros.
        let sum = || str::from_utf8(&record.value).ok().and_then(|text| text.parse::<u64>().ok());
        let value = if is_whole { number } else { sum().unwrap_or(FOREIGN_VALUE) };
        Answer::Found { value, version: record.version, revision: record.mod_revision }
    }
}

/// Returns whether a client sends only multi-key calls. These clients have a separate routing table, which single-key
/// calls never correct.
fn uses_several_keys(number: u32) -> bool {
    number % MULTI_KEY_CLIENT_INTERVAL == MULTI_KEY_CLIENT_INTERVAL - 1
}

/// A call in flight, or the part of it that concerns one key.
struct Operation {
    at: u64,
    key: String,
    call: Call,
    started: InFlight,
}

/// Returns the response for each key of a call. If the whole call failed, all keys have the same error.
fn per_key<T>(
    operations: Vec<Operation>,
    outcomes: Result<Vec<Result<T>>>,
    answer: impl Fn(Call, Result<T>) -> Result<Answer>,
) -> Vec<(Operation, Result<Answer>)> {
    match outcomes {
        Ok(outcomes) => {
            let answered = |(one, outcome): (Operation, _)| {
                let answer = answer(one.call, outcome);
                (one, answer)
            };
            operations.into_iter().zip(outcomes).map(answered).collect()
        }
        Err(error) => operations.into_iter().map(|one| (one, Err(error.clone()))).collect(),
    }
}

/// A failed precondition is a valid response.
fn answer_to_write(call: Call, outcome: Result<Outcome>) -> Result<Answer> {
    let Outcome { revision, existed, version, sum, .. } = match outcome {
        Ok(outcome) => outcome,
        Err(error) => return failed_precondition(&error).ok_or(error),
    };
    Ok(match (call, sum) {
        (Call::Delete { .. }, _) => Answer::Deleted { existed, revision },
        (Call::Touch { .. }, _) => Answer::Touched { existed, revision },
        (_, Some(sum)) => Answer::Added { value: sum.cast_unsigned(), version, revision },
        (_, None) => Answer::Written { version, revision },
    })
}

fn precondition(condition: Condition) -> Precondition {
    match condition {
        Condition::None => Precondition::None,
        Condition::Version(version) => Precondition::Version(version),
        Condition::Absent => Precondition::Absent,
    }
}

/// Converts a failed precondition to a response with the current version. If the error does not contain the version,
/// uses one that no key has, so that the check fails.
fn failed_precondition(error: &Error) -> Option<Answer> {
    if error.reason != Reason::PreconditionFailed {
        return None;
    }
    let version = error.metadata.get("current_version").and_then(|version| version.parse().ok());
    Some(Answer::Refused { current_version: version.unwrap_or(NO_VERSION) })
}

/// Returns the response to record in the history, or `None` if the call definitely had no effect.
fn answer(call: Call, result: &Result<Answer>) -> Option<Answer> {
    match result {
        Ok(answer) => Some(*answer),
        Err(error) if error.reason.row().happened == Happened::Unknown && call != Call::Get => {
            Some(Answer::Unknown)
        }
        Err(_) => None,
    }
}

/// Checks the recorded calls.
pub(super) fn check(recorder: Recorder, tags: &Tags, printer: &mut Printer) -> Report {
    let history = recorder.operations();
    let operations: usize = history.values().map(Vec::len).sum();
    printer.progress(&format!("checking {operations} operations"));
    let mut report = history::check(&history, BUDGET);
    tags.check(&mut report);
    printer.progress("");
    report
}

/// Prints the result of the check to stderr. For JSON output, see [`to_json`].
pub(super) fn print(report: &Report, printer: &mut Printer) {
    for violation in &report.violations {
        printer.message(violation.text.trim_end());
    }
    let summary = format!(
        "{} operations on {} keys, {} with an unknown outcome; {} transactions, {} events",
        report.operations, report.keys, report.unknown, report.transactions, report.events
    );
    if !report.violations.is_empty() {
        printer.message(&format!(
            "NOT linearizable: {summary}; {} keys have wrong responses",
            report.violations.len()
        ));
    } else if !report.undecided.is_empty() {
        printer.message(&format!(
            "no result for {}: too many calls were in flight; use fewer clients or more keys ({summary})",
            report.undecided.join(", ")
        ));
    } else {
        printer.message(&format!("linearizable: {summary}"));
    }
}

pub(super) fn to_json(report: &Report) -> serde_json::Value {
    json!({
        "linearizable": report.is_linearizable(),
        "operations": report.operations,
        "key_count": report.keys,
        "unknown": report.unknown,
        "transactions": report.transactions,
        "events": report.events,
        "undecided": report.undecided,
        "violations": report.violations.iter().map(|one| json!({"key": one.key, "text": one.text})).collect::<Vec<_>>(),
    })
}
