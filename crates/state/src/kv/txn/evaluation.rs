//! Evaluates a transaction or a slice on the records of the leader, within a read limit.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use rushkv_base::codec::{Malformed, decode, encode};
use rushkv_base::limits::{TXN_REMEMBERED_BYTES_MAX, VALUE_BYTES_MAX};
use rushkv_base::runtime::injected;
use rushkv_protocol::error::{Error, Reason, Refusal, Result};
use rushkv_protocol::proto::v1::TxnResponse;
use rushkv_protocol::txn::effect::{Branches, Changed, Records, Visitor};
use rushkv_raft::Overlay;
use rushkv_storage::Order;
use tokio::time::Instant;

use super::Frozen;
use crate::kv::assignment::{Assignment, moment};
use crate::kv::codec::encode_stored;
use crate::kv::machine::TIME;
use crate::kv::read::{decode_now, live, record_key, record_range};
use crate::kv::{FullQuotas, Keys, Record, StateError, Txn};
use crate::placement;

/// Stepping over a key takes about as long as reading this many bytes.
const STEP_BYTES: usize = 256;

/// How long the scans of an evaluation with [`ReadLimit::Small`] may take. The engine also steps over old values of keys
/// that were overwritten, which nobody can count.
const SMALL_SCAN_TIME: Duration = Duration::from_millis(10);

/// How much an evaluation may read. Unlike the limits of a transaction, this includes keys that have expired or were
/// deleted, so the same transaction may fit later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadLimit {
    /// The largest value, or about 4,000 keys. That takes a millisecond or two.
    Small,
    /// All that a transaction may read, and about 200,000 deleted keys.
    Large,
    /// Millions of deleted keys. Only for evaluations that hold up no write.
    Reader,
}

impl ReadLimit {
    fn bytes(self) -> usize {
        match self {
            ReadLimit::Small => VALUE_BYTES_MAX + 64 * 1024,
            ReadLimit::Large => 64 * 1024 * 1024,
            ReadLimit::Reader => 1024 * 1024 * 1024,
        }
    }
}

/// Returns whether a transaction has failed only because of its [`ReadLimit`]. It has then had no effect.
pub fn exceeds_read_limit(error: &Error) -> bool {
    error.refusal == Some(Refusal::ReadLimit)
}

/// Returns whether a transaction has failed only because a shared lock keeps an expired record alive. It has then had no effect,
/// and has to wait for that lock. With the time of the lock, a series of transactions could keep a lease alive forever.
pub fn is_kept_alive(error: &Error) -> bool {
    error.refusal == Some(Refusal::KeptAlive)
}

/// Returns whether an error is not the result of a transaction, but a reason to run it again.
pub(super) fn is_provisional(error: &Error) -> bool {
    exceeds_read_limit(error) || is_kept_alive(error)
}

/// The terms on which a transaction is evaluated.
#[derive(Debug, Clone, Copy)]
pub(super) struct Terms<'a> {
    pub assignment: Option<Assignment>,
    pub read_limit: ReadLimit,
    /// The locks on its tags. A reader sees each tag at its own time. Any other evaluation takes place at the present time, and
    /// fails if that [makes a difference](is_kept_alive).
    pub frozen: &'a Frozen,
}

pub type Evaluated<T> = Result<T, Failure>;

/// Why an evaluation has no result.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// An error for the caller.
    #[error(transparent)]
    Rejected(#[from] Error),
    /// The records could not be read.
    #[error(transparent)]
    Unreadable(#[from] StateError),
}

impl From<rushkv_storage::Error> for Failure {
    fn from(error: rushkv_storage::Error) -> Failure {
        Failure::Unreadable(error.into())
    }
}

impl From<Malformed> for Failure {
    fn from(error: Malformed) -> Failure {
        Failure::Unreadable(error.into())
    }
}

/// Encodes a transaction as a request. As in a command, the first byte says whether it needs a stamp.
///
/// Each entry of a transaction with several tags has one. Stamps show a replay up to where it has to go, and an intent or a
/// decision has no other way to do so.
pub fn encode_request(txn: &Txn, has_several_tags: bool) -> Bytes {
    encode(&(has_several_tags || txn.writes().any(|write| write.action.properties().ttl_ms.is_some()), txn))
}

/// Returns the memory that the results of a transaction need, in bytes.
pub fn response_bytes(response: &TxnResponse) -> usize {
    use rushkv_protocol::proto::v1::{TxnResult, txn_result};
    let items = response.results.iter().map(|result| match &result.result {
        Some(txn_result::Result::Scan(scan)) => 1 + scan.records.len(),
        _ => 1,
    });
    response.encoded_len() + items.sum::<usize>() * size_of::<TxnResult>()
}

/// Returns the response without its results, unless they are small.
pub fn shortened(response: &TxnResponse) -> TxnResponse {
    match response.encoded_len() <= TXN_REMEMBERED_BYTES_MAX {
        true => response.clone(),
        false => TxnResponse { results: Vec::new(), results_lost: true, ..*response },
    }
}

/// Runs a transaction with one tag and without writes on a view. `frozen` has the locks in that view, and `reserve` charges
/// the memory for the results.
pub fn read(
    txn: &Txn,
    frozen: &Frozen,
    overlay: &mut Overlay,
    assignment: Option<Assignment>,
    reserve: impl Fn(usize) -> Result<()>,
) -> Evaluated<TxnResponse> {
    let lock = txn.accesses().next().and_then(|access| frozen.get(placement::hash(access.key())));
    overlay.time = decode_now(overlay.get(TIME)?)?;
    let terms = Terms { assignment, read_limit: ReadLimit::Reader, frozen };
    let (response, _) = evaluate(txn, overlay, terms, &FullQuotas::default(), reserve)?;

    // The records of the intent will have its revision, and must count as newer than this read.
    let taken = lock.and_then(|lock| lock.revision);
    let revision = taken.map_or(response.revision, |revision| revision.saturating_sub(1));
    Ok(TxnResponse { revision, ..response })
}

/// An encoded response, or the reason, the message and the metadata of an error.
pub(super) type Reply = Result<Vec<u8>, (String, String, BTreeMap<String, String>)>;

pub(super) fn to_reply(result: Result<Vec<u8>, &Error>) -> Reply {
    result.map_err(|error| (error.reason.row().name.into(), error.message.clone(), error.metadata.clone()))
}

pub(super) fn from_reply(reply: Reply) -> Result<TxnResponse> {
    match reply {
        Ok(response) => TxnResponse::decode(Bytes::from(response)).map_err(|_| malformed_reply()),
        Err((name, message, metadata)) => {
            let mut error = Error::new(Reason::from_name(&name).ok_or_else(malformed_reply)?, message);
            error.metadata = metadata;
            Err(error)
        }
    }
}

/// Decodes [`Decided::reply`](crate::kv::Decided::reply).
pub fn decode_reply(reply: &[u8]) -> Result<TxnResponse> {
    from_reply(decode("reply", reply).map_err(|_| malformed_reply())?)
}

fn malformed_reply() -> Error {
    Error::new(Reason::Internal, "the result of the transaction is malformed")
}

/// Runs a transaction, and leaves its writes in the overlay.
pub(super) fn evaluate(
    txn: &Txn,
    overlay: &mut Overlay,
    terms: Terms<'_>,
    quotas: &FullQuotas,
    reserve: impl Fn(usize) -> Result<()>,
) -> Evaluated<(TxnResponse, Changed)> {
    let at = moment(terms.assignment.as_ref(), overlay.index, overlay.time);
    let mut records = OverlayRecords::new(overlay, terms);
    let result = txn.evaluate(&mut records, at, |response, growth| {
        quotas.check(growth)?;
        reserve(response_bytes(response))
    });
    if result.is_err() && injected!(FailedWritesKept) {
        let _ = Txn::default().then(txn.then[0].clone()).evaluate(&mut records, at, |_, _| Ok(()));
    }
    match records.failure {
        Some(failure) => Err(failure.into()),
        None => Ok(result?),
    }
}

/// Runs both branches of a slice, and leaves neither in the overlay.
pub(super) fn evaluate_both(slice: &Txn, overlay: &mut Overlay, terms: Terms<'_>) -> Evaluated<Branches> {
    let at = moment(terms.assignment.as_ref(), overlay.index, overlay.time);
    let mut records = OverlayRecords::new(overlay, terms);
    let branches = slice.evaluate_both(&mut records, at);
    if let Some(failure) = records.failure {
        return Err(failure.into());
    }
    let provisional = [&branches.then, &branches.otherwise]
        .into_iter()
        .find_map(|branch| branch.as_ref().err().filter(|error| is_provisional(error)).cloned());
    provisional.map_or(Ok(branches), |error| Err(error.into()))
}

/// Writes records to the overlay.
pub(super) fn store(records: &Changed, overlay: &mut Overlay) {
    for (key, record) in records {
        set(overlay, key, record.as_ref());
    }
}

fn set(overlay: &mut Overlay, key: &[u8], record: Option<&Record>) {
    overlay.set(record_key(key), record.map(|record| encode_stored(key, 0, Some(record))));
}

struct OverlayRecords<'a> {
    overlay: &'a mut Overlay,
    meter: Meter,
    failure: Option<StateError>,
    terms: Terms<'a>,
}

impl<'a> OverlayRecords<'a> {
    fn new(overlay: &'a mut Overlay, terms: Terms<'a>) -> OverlayRecords<'a> {
        OverlayRecords { overlay, meter: Meter::new(terms.read_limit), failure: None, terms }
    }
}

impl Terms<'_> {
    /// Returns a stored record as an evaluation at the time `now` has to see it.
    fn adjust(&self, key: &[u8], record: Record, now: u64) -> Result<Record> {
        if record.expiry == 0 {
            return Ok(record);
        }
        let time = self.frozen.time_of(key, now);
        if self.read_limit == ReadLimit::Reader {
            return Ok(Record { expiry: record.expiry.saturating_add(now - time), ..record });
        }
        if record.has_expired(now) && !record.has_expired(time) {
            let message = "a key is about to expire, and in use by another transaction; nothing was changed";
            return Err(Error::new(Reason::Unavailable, message).because(Refusal::KeptAlive));
        }
        Ok(record)
    }
}

/// Counts what an evaluation has read.
struct Meter {
    read_limit: ReadLimit,
    bytes: usize,
    first_scanned: Option<Instant>,
}

impl Meter {
    fn new(read_limit: ReadLimit) -> Meter {
        Meter { read_limit, bytes: 0, first_scanned: None }
    }

    fn count(&mut self, key: &[u8], stored: Option<&Bytes>) -> Result<()> {
        self.bytes += STEP_BYTES + key.len() + stored.map_or(0, Bytes::len);
        if self.bytes <= self.read_limit.bytes() { Ok(()) } else { Err(self.exceeded()) }
    }

    fn count_scanned(&mut self, key: &[u8], stored: Option<&Bytes>) -> Result<()> {
        if self.read_limit == ReadLimit::Small
            && self.first_scanned.get_or_insert_with(Instant::now).elapsed() > SMALL_SCAN_TIME
        {
            return Err(self.exceeded());
        }
        self.count(key, stored)
    }

    fn exceeded(&self) -> Error {
        let message = "the transaction has to step over too many deleted or expired keys; try again when they are removed";
        Error::new(Reason::Overloaded, message).because(Refusal::ReadLimit)
    }
}

/// Keeps the cause of a failed read, and returns an error that ends the evaluation.
fn abort(failure: &mut Option<StateError>, cause: impl Into<StateError>) -> Error {
    Error::new(Reason::Internal, failure.insert(cause.into()).to_string())
}

impl Records for OverlayRecords<'_> {
    fn get(&mut self, key: &Bytes) -> Result<Option<Record>> {
        let stored = self.overlay.get(&record_key(key)).map_err(|error| abort(&mut self.failure, error))?;
        self.meter.count(key, stored.as_ref())?;
        let record = live(key, stored).map_err(|error| abort(&mut self.failure, error))?;
        record.map(|record| self.terms.adjust(key, record, self.overlay.time)).transpose()
    }

    fn set(&mut self, key: &Bytes, record: Option<Record>) {
        set(self.overlay, key, record.as_ref());
    }

    fn scan(&mut self, keys: &Keys, reverse: bool, visit: Visitor<'_>) -> Result<()> {
        let order = if reverse { Order::Descending } else { Order::Ascending };
        let now = self.overlay.time;
        let mut continues = Ok(true);
        let scanned = self.overlay.scan(record_range(keys), order, |(key, stored)| {
            continues = self.meter.count_scanned(&key, stored.as_ref()).and_then(|()| {
                match live(&key[1..], stored) {
                    Ok(None) => Ok(true),
                    Ok(Some(record)) => visit(key.slice(1..), self.terms.adjust(&key[1..], record, now)?),
                    Err(error) => Err(abort(&mut self.failure, error)),
                }
            });
            continues == Ok(true)
        });
        scanned.map_err(|error| abort(&mut self.failure, error)).and(continues.map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_first_attempt_ends_when_its_scans_are_slow() {
        for read_limit in [ReadLimit::Small, ReadLimit::Large] {
            let mut meter = Meter::new(read_limit);
            meter.count_scanned(b"a", None).unwrap();
            tokio::time::advance(2 * SMALL_SCAN_TIME).await;
            let has_ended = meter.count_scanned(b"b", None).is_err_and(|error| exceeds_read_limit(&error));
            assert_eq!(has_ended, read_limit == ReadLimit::Small);
        }
    }
}
