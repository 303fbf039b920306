//! Evaluates a transaction on the leader, and turns its result into a [`Decided`] command.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use rushkv_protocol::txn::effect::{Changed, Records, Visitor};
use rushkv_protocol::write::effect::Moment;

use super::codec::encode_stored;
use super::machine::TIME;
use super::read::{decode_now, live, record_key, record_range};
use super::{Decided, Keys, ReadError, Record, Txn};
use crate::codec::{decode, encode};
use crate::error::{Error, Reason, Result};
use crate::limits::TXN_REMEMBERED_BYTES_MAX;
use crate::placement;
use crate::proto::v1::TxnResponse;
use crate::raft::Draft;
use crate::runtime::injected;
use crate::storage::Order;

/// How many stored bytes the scans of a transaction may visit. Unlike its other limits, this one includes records that have
/// expired or were deleted, so it only applies until they are removed.
const SCANNED_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The result of a transaction, unless the records could not be read.
pub type Evaluated<T> = Result<Result<T>, ReadError>;

/// Encodes a transaction as a request. As in a command, the first byte says whether it needs a stamp.
pub fn encode_request(txn: &Txn) -> Bytes {
    encode(&(txn.writes().any(|write| write.action.properties().ttl_ms.is_some()), txn))
}

/// Returns the memory that the results of a transaction need, in bytes.
pub fn response_bytes(response: &TxnResponse) -> usize {
    use crate::proto::v1::{TxnResult, txn_result};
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

/// Runs a transaction without writes on a view. `reserve` charges the memory for the results.
pub fn read(
    txn: &Txn,
    draft: &mut Draft,
    base: u64,
    reserve: impl Fn(usize) -> Result<()>,
) -> Evaluated<TxnResponse> {
    draft.time = decode_now(draft.get(TIME)?)?;
    Ok(evaluate(txn, draft, base, reserve)?.map(|(response, _)| response))
}

/// Runs a transaction that may write. Its result only counts if the command takes effect.
///
/// There is a command even if a condition or an operation fails. Otherwise, a delayed attempt at the same request could
/// succeed after the client has learned of the failure. Only after a problem of this node, the command has no valid index,
/// so that a retry runs again.
pub fn decide(
    txn: &Txn,
    checksum: u32,
    draft: &mut Draft,
    base: u64,
    reserve: impl Fn(usize) -> Result<()>,
) -> (Decided, Evaluated<TxnResponse>) {
    if injected!(EvaluatedAtAppliedTime) {
        draft.time = decode_now(draft.get(TIME).unwrap_or_default()).unwrap_or_default();
    }
    let (result, records) = match evaluate(txn, draft, base, reserve) {
        Err(error) => return (Decided::default(), Err(error)),
        Ok(Err(error)) if error.reason == Reason::Overloaded => return (Decided::default(), Ok(Err(error))),
        Ok(Ok((response, records))) if records.is_empty() && injected!(EmptyEntryLeftOut) => {
            return (Decided::default(), Ok(Ok(response)));
        }
        Ok(Ok((response, records))) => (Ok(response), records),
        Ok(Err(error)) => (Err(error), Changed::new()),
    };
    let reply: Reply = match &result {
        Ok(response) => Ok(shortened(response).encode_to_vec()),
        Err(error) => Err((error.reason.row().name.into(), error.message.clone(), error.metadata.clone())),
    };
    let hash = placement::hash(&txn.key());
    (Decided { checksum, index: draft.index, hash, records, reply: encode(&reply) }, Ok(result))
}

/// An encoded response, or the reason, the message and the metadata of an error.
type Reply = Result<Vec<u8>, (String, String, BTreeMap<String, String>)>;

/// Decodes [`Decided::reply`].
pub fn decode_reply(reply: &[u8]) -> Result<TxnResponse> {
    let malformed = || Error::new(Reason::Internal, "the remembered result of the transaction is malformed");
    match decode::<Reply>("reply", reply).map_err(|_| malformed())? {
        Ok(response) => TxnResponse::decode(&response[..]).map_err(|_| malformed()),
        Err((name, message, metadata)) => {
            let mut error = Error::new(Reason::from_name(&name).ok_or_else(malformed)?, message);
            error.metadata = metadata;
            Err(error)
        }
    }
}

fn evaluate(
    txn: &Txn,
    draft: &mut Draft,
    revision_base: u64,
    reserve: impl Fn(usize) -> Result<()>,
) -> Evaluated<(TxnResponse, Changed)> {
    let at = Moment { revision: revision_base + draft.index, now: draft.time };
    let mut records = DraftRecords { draft, scanned_bytes: 0, failure: None };
    let result = txn.evaluate(&mut records, at, |response| reserve(response_bytes(response)));
    if result.is_err() && injected!(FailedWritesKept) {
        let _ = Txn::default().then(txn.then[0].clone()).evaluate(&mut records, at, |_| Ok(()));
    }
    records.failure.map_or(Ok(result), Err)
}

struct DraftRecords<'a> {
    draft: &'a mut Draft,
    scanned_bytes: usize,
    failure: Option<ReadError>,
}

/// Keeps the cause of a failed read, and returns an error that ends the evaluation.
fn abort(failure: &mut Option<ReadError>, cause: impl Into<ReadError>) -> Error {
    Error::new(Reason::Internal, failure.insert(cause.into()).to_string())
}

impl Records for DraftRecords<'_> {
    fn get(&mut self, key: &Bytes) -> Result<Option<Record>> {
        let stored = self.draft.get(&record_key(key)).map_err(|error| abort(&mut self.failure, error))?;
        live(key, stored).map_err(|error| abort(&mut self.failure, error))
    }

    fn set(&mut self, key: &Bytes, record: Option<Record>) {
        self.draft.set(record_key(key), record.map(|record| encode_stored(key, 0, Some(&record))));
    }

    fn scan(&mut self, keys: &Keys, reverse: bool, visit: Visitor<'_>) -> Result<()> {
        let order = if reverse { Order::Descending } else { Order::Ascending };
        let mut continues = Ok(true);
        let scanned = self.draft.scan(record_range(keys), order, |(key, stored)| {
            self.scanned_bytes += key.len() + stored.len() + size_of::<Record>();
            continues = match live(&key[1..], Some(stored)) {
                _ if self.scanned_bytes > SCANNED_BYTES_MAX => {
                    let message = format!("{keys} has too many records that are waiting for their removal");
                    Err(Error::new(Reason::Overloaded, message))
                }
                Ok(record) => record.map_or(Ok(true), |record| visit(key.slice(1..), record)),
                Err(error) => Err(abort(&mut self.failure, error)),
            };
            continues == Ok(true)
        });
        scanned.map_err(|error| abort(&mut self.failure, error)).and(continues.map(drop))
    }
}
