//! The meaning of a transaction: what it returns, and which records it changes. The leader of a partition and the fake
//! servers of the tests all use [`Txn::evaluate`].

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Condition, Op, Txn};
use crate::Keys;
use crate::error::{Error, Result};
use crate::keys::quoted;
use crate::limits::{
    MESSAGE_BYTES_MAX, QUOTA_PREFIX_BYTES_MAX, TXN_READ_BYTES_MAX, TXN_READS_MAX, check_size,
};
use crate::proto::v1;
use crate::proto::v1::txn_result::Result as Response;
use crate::write::effect::{Effect, Moment, Record};

/// The key in an error's metadata for the position of the operation that has failed.
pub const POSITION: &str = "index";

/// Receives the records of a scan until it returns false.
pub type Visitor<'a> = &'a mut dyn FnMut(Bytes, Record) -> Result<bool>;

/// The new stored record of each key that a transaction changes.
pub type Changed = BTreeMap<Bytes, Option<Record>>;

/// By how many bytes a transaction changes the size of each record. The keys are cut off after the longest prefix that a quota
/// can have.
pub type Growth = Vec<(Bytes, i32)>;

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
        accept: impl FnOnce(&v1::TxnResponse, &Growth) -> Result<()>,
    ) -> Result<(v1::TxnResponse, Changed)> {
        let mut evaluation = Evaluation::new(records, at);
        match evaluation
            .run(self)
            .and_then(|response| accept(&response, &evaluation.growth()).map(|()| response))
        {
            Ok(response) => Ok((response, evaluation.after)),
            Err(error) => {
                evaluation.undo();
                Err(error)
            }
        }
    }

    /// Runs both branches, each on `records` as they are now, and leaves them unchanged. This is for a part of a transaction,
    /// whose branch depends on the conditions in other partitions, too.
    #[doc(hidden)]
    pub fn evaluate_both(&self, records: &mut dyn Records, at: Moment) -> Branches {
        let mut evaluation = Evaluation::new(records, at);
        let failed_condition = match evaluation.first_failed(&self.conditions) {
            Ok(failed_condition) => failed_condition,
            Err(error) => {
                return Branches { failed_condition: None, then: Err(error.clone()), otherwise: Err(error) };
            }
        };
        let of_conditions = evaluation.used;
        let then = match failed_condition {
            None => evaluation.try_out(&self.then, of_conditions),
            Some(_) => Ok(Branch::default()),
        };
        let otherwise = evaluation.try_out(&self.otherwise, of_conditions).and_then(|otherwise| {
            // Both branches share a log entry and a response.
            let first = then.as_ref().map_or(Usage::default(), |then| then.usage);
            Usage { reads: 0, read_bytes: 0, ..first }.plus(otherwise.usage).map(|_| otherwise)
        });
        Branches { failed_condition, then, otherwise }
    }
}

/// The result of [`Txn::evaluate_both`].
#[derive(Debug, Clone)]
pub struct Branches {
    pub failed_condition: Option<u32>,
    /// Empty if a condition has failed.
    pub then: Result<Branch>,
    pub otherwise: Result<Branch>,
}

/// What a list of operations would do.
#[derive(Debug, Clone, Default)]
pub struct Branch {
    pub results: Vec<v1::TxnResult>,
    pub changed: Changed,
    pub growth: Growth,
    /// This includes the conditions.
    pub usage: Usage,
}

struct Evaluation<'a> {
    records: &'a mut dyn Records,
    at: Moment,
    used: Usage,
    before: Changed,
    after: Changed,
}

/// How much of its limits a transaction has used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub struct Usage {
    reads: usize,
    read_bytes: usize,
    written_bytes: usize,
    returned_bytes: usize,
}

impl Usage {
    /// Adds what another part of the transaction has used. Fails if the sum exceeds a limit.
    pub fn plus(mut self, other: Usage) -> Result<Usage> {
        self.count_read(other.reads, other.read_bytes)?;
        self.count_written(other.written_bytes)?;
        self.count_returned(other.returned_bytes)?;
        Ok(self)
    }

    fn count_read(&mut self, records: usize, bytes: usize) -> Result<()> {
        self.reads = self.reads.saturating_add(records);
        self.read_bytes = self.read_bytes.saturating_add(bytes);
        check_size("the transaction reads at least", self.reads, TXN_READS_MAX, "records")?;
        check_size("the transaction reads at least", self.read_bytes, TXN_READ_BYTES_MAX, "bytes")
    }

    fn count_written(&mut self, bytes: usize) -> Result<()> {
        self.written_bytes = self.written_bytes.saturating_add(bytes);
        check_size("the transaction writes at least", self.written_bytes, MESSAGE_BYTES_MAX, "bytes")
    }

    fn count_returned(&mut self, bytes: usize) -> Result<()> {
        self.returned_bytes = self.returned_bytes.saturating_add(bytes);
        check_size("the transaction returns at least", self.returned_bytes, MESSAGE_BYTES_MAX, "bytes")
    }
}

fn total_size(records: &[v1::Record]) -> usize {
    records.iter().map(|record| record.key.len() + record.value.len()).sum()
}

fn size(key: &[u8], record: Option<&Record>) -> usize {
    key.len() + record.map_or(0, |record| record.value.len())
}

impl<'a> Evaluation<'a> {
    fn new(records: &'a mut dyn Records, at: Moment) -> Evaluation<'a> {
        Evaluation { records, at, used: Usage::default(), before: Changed::new(), after: Changed::new() }
    }

    fn run(&mut self, txn: &Txn) -> Result<v1::TxnResponse> {
        let failed_condition = self.first_failed(&txn.conditions)?;
        let succeeded = failed_condition.is_none();
        let results = self.execute_all(txn.branch(succeeded))?;
        let revision = self.at.revision;
        Ok(v1::TxnResponse { succeeded, revision, results, results_lost: false, failed_condition })
    }

    /// Runs operations, and undoes them.
    fn try_out(&mut self, ops: &[Op], used_before: Usage) -> Result<Branch> {
        self.used = used_before;
        let results = self.execute_all(ops);
        let growth = self.growth();
        self.undo();
        let changed = std::mem::take(&mut self.after);
        Ok(Branch { results: results?, changed, growth, usage: self.used })
    }

    fn growth(&self) -> Growth {
        // Both maps have the same keys, and no record comes close to 2 GiB.
        let changes = self.before.iter().zip(self.after.values()).map(|((key, old), new)| {
            let bytes =
                |record: &Option<Record>| record.as_ref().map_or(0, |record| size(key, Some(record)) as i32);
            (key.slice(..key.len().min(QUOTA_PREFIX_BYTES_MAX)), bytes(new) - bytes(old))
        });
        changes.filter(|(_, bytes)| *bytes != 0).collect()
    }

    fn undo(&mut self) {
        for (key, record) in std::mem::take(&mut self.before) {
            self.records.set(&key, record);
        }
    }

    fn first_failed(&mut self, conditions: &[Condition]) -> Result<Option<u32>> {
        for (position, condition) in (0..).zip(conditions) {
            if !self.holds(condition)? {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    fn execute_all(&mut self, ops: &[Op]) -> Result<Vec<v1::TxnResult>> {
        ops.iter().enumerate().map(|(position, op)| self.execute(op, position)).collect()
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
                self.used.count_returned(total_size(record.as_slice()))?;
                Response::Get(v1::GetResponse { record })
            }
            Op::Scan { keys, limit, keys_only, reverse } => {
                let records = self.scan(keys, u64::from(*limit), *keys_only, *reverse)?;
                self.used.count_returned(total_size(&records))?;
                Response::Scan(v1::ScanResponse { records, page_token: Bytes::new() })
            }
            Op::Write(write) => {
                let stored = self.stored(&write.key)?;
                let (outcome, effect) =
                    write.clone().apply(stored.as_ref(), self.at, position).map_err(|rejection| {
                        let error = Error::from(rejection).with(POSITION, position);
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
        self.used.count_read(1, size(key, stored.as_ref())).map(|()| stored)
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
            self.used.count_read(1, size(&key, Some(&record)))?;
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
        self.used.count_written(size(key, new.as_ref()))?;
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
