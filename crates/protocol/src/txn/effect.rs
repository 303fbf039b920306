//! The meaning of a transaction: what it returns, and which records it changes. The leader of a partition and the fake
//! servers of the tests all use [`Txn::evaluate`].

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Condition, Op, Txn};
use crate::Keys;
use crate::error::{Error, Result};
use crate::keys::quoted;
use crate::limits::{MESSAGE_BYTES_MAX, TXN_READ_BYTES_MAX, TXN_READS_MAX, check_size};
use crate::proto::v1;
use crate::proto::v1::txn_result::Result as Response;
use crate::write::effect::{Effect, Moment, Record};

/// Receives the records of a scan until it returns false.
pub type Visitor<'a> = &'a mut dyn FnMut(Bytes, Record) -> Result<bool>;

/// The new stored record of each key that a transaction changes.
pub type Changed = BTreeMap<Bytes, Option<Record>>;

/// Stored records, including those that have expired.
pub trait Records {
    fn get(&mut self, key: &Bytes) -> Result<Option<Record>>;
    fn set(&mut self, key: &Bytes, record: Option<Record>);
    fn scan(&mut self, keys: &Keys, reverse: bool, visit: Visitor<'_>) -> Result<()>;
}

impl Txn {
    /// Runs the transaction. `accept` can refuse its result. After an error, `records` is as before.
    #[doc(hidden)]
    pub fn evaluate(
        &self,
        records: &mut dyn Records,
        at: Moment,
        accept: impl FnOnce(&v1::TxnResponse) -> Result<()>,
    ) -> Result<(v1::TxnResponse, Changed)> {
        let (used, before, after) = Default::default();
        let mut evaluation = Evaluation { records, at, used, before, after };
        match evaluation.run(self).and_then(|response| accept(&response).map(|()| response)) {
            Ok(response) => Ok((response, evaluation.after)),
            Err(error) => {
                for (key, record) in evaluation.before {
                    evaluation.records.set(&key, record);
                }
                Err(error)
            }
        }
    }
}

struct Evaluation<'a> {
    records: &'a mut dyn Records,
    at: Moment,
    used: Usage,
    before: Changed,
    after: Changed,
}

#[derive(Default)]
struct Usage {
    reads: usize,
    read_bytes: usize,
    written_bytes: usize,
    returned_bytes: usize,
}

impl Usage {
    fn count_read(&mut self, bytes: usize) -> Result<()> {
        (self.reads, self.read_bytes) = (self.reads + 1, self.read_bytes + bytes);
        check_size("the transaction reads at least", self.reads, TXN_READS_MAX, "records")?;
        check_size("the transaction reads at least", self.read_bytes, TXN_READ_BYTES_MAX, "bytes")
    }

    fn count_returned(&mut self, records: &[v1::Record]) -> Result<()> {
        self.returned_bytes += records.iter().map(|it| it.key.len() + it.value.len()).sum::<usize>();
        check_size("the transaction returns at least", self.returned_bytes, MESSAGE_BYTES_MAX, "bytes")
    }
}

fn size(key: &[u8], record: Option<&Record>) -> usize {
    key.len() + record.map_or(0, |record| record.value.len())
}

impl Evaluation<'_> {
    fn run(&mut self, txn: &Txn) -> Result<v1::TxnResponse> {
        let mut failed_condition = None;
        for (position, condition) in (0..).zip(&txn.conditions) {
            if !self.holds(condition)? {
                failed_condition = Some(position);
                break;
            }
        }
        let succeeded = failed_condition.is_none();
        let ops = txn.branch(succeeded).iter().enumerate();
        let results = ops.map(|(position, op)| self.execute(op, position)).collect::<Result<_>>()?;
        let revision = self.at.revision;
        Ok(v1::TxnResponse { succeeded, revision, results, results_lost: false, failed_condition })
    }

    fn holds(&mut self, condition: &Condition) -> Result<bool> {
        Ok(match condition {
            Condition::Exists(key) => self.get(key)?.is_some(),
            Condition::Absent(key) => self.get(key)?.is_none(),
            Condition::Version(key, it) => self.get(key)?.unwrap_or_default().version == *it,
            Condition::CreateRevision(key, it) => self.get(key)?.unwrap_or_default().create_revision == *it,
            Condition::ModRevision(key, it) => self.get(key)?.unwrap_or_default().mod_revision == *it,
            Condition::Etag(key, etag) => self.get(key)?.is_some_and(|record| record.etag == etag.to_wire()),
            Condition::Value(key, value) => self.get(key)?.is_some_and(|record| record.value == value),
            Condition::Unchanged { keys, count, revision } => {
                let found = self.scan(keys, count.saturating_add(1), true, false)?;
                found.len() as u64 == *count && found.iter().all(|record| record.mod_revision <= *revision)
            }
        })
    }

    fn execute(&mut self, op: &Op, position: usize) -> Result<v1::TxnResult> {
        let result = match op {
            Op::Get(key) => {
                let record = self.get(key)?;
                self.used.count_returned(record.as_slice())?;
                Response::Get(v1::GetResponse { record })
            }
            Op::Scan { keys, limit, keys_only, reverse } => {
                let records = self.scan(keys, u64::from(*limit), *keys_only, *reverse)?;
                self.used.count_returned(&records)?;
                Response::Scan(v1::ScanResponse { records, page_token: Bytes::new() })
            }
            Op::Write(write) => {
                let stored = self.stored(&write.key)?;
                let (outcome, effect) =
                    write.clone().apply(stored.as_ref(), self.at, position).map_err(|rejection| {
                        let error = Error::from(rejection).with("index", position);
                        Error {
                            message: format!(
                                "{}: {error}; the transaction had no effect",
                                quoted(&write.key)
                            ),
                            ..error
                        }
                    })?;
                match effect {
                    Effect::Store(record) => self.set(&write.key, stored, Some(record))?,
                    Effect::Remove => self.set(&write.key, stored, None)?,
                    Effect::Nothing => {}
                }
                return Ok(outcome.to_wire(&write.action).into());
            }
        };
        Ok(v1::TxnResult { result: Some(result) })
    }

    fn stored(&mut self, key: &Bytes) -> Result<Option<Record>> {
        let stored = self.records.get(key)?;
        self.used.count_read(size(key, stored.as_ref())).map(|()| stored)
    }

    fn get(&mut self, key: &Bytes) -> Result<Option<v1::Record>> {
        let current = self.stored(key)?.and_then(|record| record.at(self.at.now));
        // A slice of the request would keep its whole buffer allocated until the response is read.
        Ok(current.map(|record| record.to_wire(Bytes::copy_from_slice(key))))
    }

    fn scan(&mut self, keys: &Keys, limit: u64, keys_only: bool, reverse: bool) -> Result<Vec<v1::Record>> {
        let mut found = Vec::new();
        self.records.scan(keys, reverse, &mut |key, stored| {
            let Some(mut record) = stored.at(self.at.now) else { return Ok(true) };
            self.used.count_read(size(&key, Some(&record)))?;
            if keys_only {
                record.value = Bytes::new();
            }
            // The key may be a slice of a whole block of the engine.
            found.push(record.to_wire(Bytes::copy_from_slice(&key)));
            Ok(found.len() as u64 != limit)
        })?;
        Ok(found)
    }

    fn set(&mut self, key: &Bytes, old: Option<Record>, new: Option<Record>) -> Result<()> {
        self.used.written_bytes += size(key, new.as_ref());
        check_size("the transaction writes at least", self.used.written_bytes, MESSAGE_BYTES_MAX, "bytes")?;
        self.before.entry(key.clone()).or_insert(old);
        self.after.insert(key.clone(), new.clone());
        self.records.set(key, new);
        Ok(())
    }
}

#[cfg(any(test, feature = "testing"))]
impl Records for BTreeMap<Bytes, Record> {
    fn get(&mut self, key: &Bytes) -> Result<Option<Record>> {
        Ok(BTreeMap::get(self, key).cloned())
    }

    fn set(&mut self, key: &Bytes, record: Option<Record>) {
        self.remove(key);
        self.extend(record.map(|record| (key.clone(), record)));
    }

    fn scan(&mut self, keys: &Keys, reverse: bool, visit: Visitor<'_>) -> Result<()> {
        let mut found = self.iter().filter(|(key, _)| keys.contains(key));
        while let Some((key, record)) = if reverse { found.next_back() } else { found.next() }
            && visit(key.clone(), record.clone())?
        {}
        Ok(())
    }
}
