//! A transaction has one shape, from the client to the leader that evaluates it: [`Txn`].

#[cfg(any(test, feature = "server"))]
pub mod effect;
#[cfg(test)]
mod tests;
mod wire;

use bytes::Bytes;

use crate::error::{Result, invalid};
use crate::keys::quoted;
use crate::limits::{MESSAGE_BYTES_MAX, TXN_ITEMS_MAX, TXN_RANGES_MAX, check_key, check_size};
use crate::partitioning::hash_tag;
use crate::{Etag, Keys, Outcome, Record, Write};

/// Conditions, and the operations to run if they hold or if they don't. All keys must have the same
/// [tag](crate::partitioning::hash_tag). Run it with `Client::txn`.
///
/// ```
/// # use rushkv_protocol::{Condition, Op, Txn, Write};
/// let upgrade = Txn::default()
///     .when(Condition::Value("{u1}/plan".into(), "free".into()))
///     .then(Write::put("{u1}/plan", "pro"))
///     .then(Write::add("{u1}/credits", 100))
///     .otherwise(Op::Get("{u1}/plan".into()));
/// assert!(upgrade.check().is_ok());
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize))]
pub struct Txn {
    /// Up to 1024 conditions.
    pub conditions: Vec<Condition>,
    /// Up to 1024 operations, which run if all conditions hold. Each sees the writes before it.
    pub then: Vec<Op>,
    /// The operations that run if a condition does not hold.
    pub otherwise: Vec<Op>,
}

/// A condition of a [`Txn`]. A missing key has version 0 and revisions 0. A touch breaks no condition.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize))]
#[non_exhaustive]
pub enum Condition {
    /// The key exists.
    Exists(Bytes),
    /// The key does not exist.
    Absent(Bytes),
    /// The key has this [version](Record::version).
    Version(Bytes, u64),
    /// The key has this [create revision](Record::create_revision).
    CreateRevision(Bytes, u64),
    /// The key has this [revision](Record::mod_revision), so no put or addition has changed it since it was read.
    ModRevision(Bytes, u64),
    /// The key exists and has this [ETag](Record::etag).
    Etag(Bytes, Etag),
    /// The key exists and has this value.
    Value(Bytes, Bytes),
    /// The range has `count` records, none of which is newer than `revision`: it is as a scan at that revision found it.
    Unchanged { keys: Keys, count: u64, revision: u64 },
}

/// An operation of a [`Txn`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize))]
#[non_exhaustive]
pub enum Op {
    /// If the write fails, for example because of its precondition, the whole transaction fails.
    Write(Write),
    /// Reads a key.
    Get(Bytes),
    /// Reads the first `limit` records of a range, or all of them if `limit` is 0.
    Scan { keys: Keys, limit: u32, keys_only: bool, reverse: bool },
}

impl From<Write> for Op {
    fn from(write: Write) -> Op {
        Op::Write(write)
    }
}

/// The result of an [`Op`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpResult {
    /// The outcome of a write.
    Write(Outcome),
    /// The record, or `None` if the key does not exist.
    Get(Option<Record>),
    /// The records of a scan.
    Scan(Vec<Record>),
}

/// The result of a [`Txn`] that ran.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnOutcome {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The index of the first of the [conditions](Txn::conditions) that does not hold.
    pub failed_condition: Option<usize>,
    /// The revision of all writes of the transaction, at which it also read.
    pub revision: u64,
    /// One result for each operation that ran. If the transaction contains a write, results of more than 1 KiB can be
    /// lost together with the first response, or because the node has no memory for them. This is `None` then.
    pub results: Option<Vec<OpResult>>,
}

/// What a condition or an operation does to the store. Limits, tags and rights depend only on this.
#[derive(Debug, Clone, Copy)]
pub enum Access<'a> {
    Read(&'a Bytes),
    Scan(&'a Keys),
    Write(&'a Write),
}

impl<'a> Access<'a> {
    /// Returns the key, or the first possible key of a range.
    pub fn key(self) -> &'a Bytes {
        match self {
            Access::Read(key) => key,
            Access::Scan(keys) => &keys.start,
            Access::Write(write) => &write.key,
        }
    }
}

impl Txn {
    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, condition: Condition) -> Txn {
        self.conditions.push(condition);
        self
    }

    /// Adds an operation that runs if all conditions hold.
    #[must_use]
    pub fn then(mut self, op: impl Into<Op>) -> Txn {
        self.then.push(op.into());
        self
    }

    /// Adds an operation that runs if a condition does not hold.
    #[must_use]
    pub fn otherwise(mut self, op: impl Into<Op>) -> Txn {
        self.otherwise.push(op.into());
        self
    }

    /// Checks whether the transaction is valid. The client, the node that it calls and the leader all do this.
    ///
    /// # Errors
    ///
    /// - [`InvalidArgument`](crate::error::Reason::InvalidArgument): the transaction is empty, its keys have different
    ///   tags, or a write is invalid.
    /// - [`TooLarge`](crate::error::Reason::TooLarge): it exceeds a [limit](crate::limits).
    pub fn check(&self) -> Result<()> {
        check_size("the transaction has", self.conditions.len(), TXN_ITEMS_MAX, "conditions")?;
        check_size(
            "the transaction has",
            self.then.len().max(self.otherwise.len()),
            TXN_ITEMS_MAX,
            "operations",
        )?;
        check_size("the transaction is", self.bytes(), MESSAGE_BYTES_MAX, "bytes")?;
        let ranges = self.accesses().filter(|access| matches!(access, Access::Scan(_))).count();
        check_size("the transaction has", ranges, TXN_RANGES_MAX, "ranges")?;
        let Some(first) = self.accesses().next().map(Access::key) else {
            return invalid("the transaction is empty; add a condition or an operation");
        };
        let tag = hash_tag(first);
        for access in self.accesses() {
            match access {
                Access::Read(key) => check_key(key)?,
                Access::Write(write) => write.check()?,
                Access::Scan(keys) if keys.tag().is_some() => keys.check()?,
                Access::Scan(keys) => {
                    return invalid(format!(
                        "{keys} can contain keys with different tags; in a transaction, it must contain the whole \
                         tag, as in {{jobs}}/ready/"
                    ));
                }
            }
            if hash_tag(access.key()) != tag {
                return invalid(format!(
                    "the keys {} and {} have different tags; all keys of a transaction need the same text in \
                     braces, as in {{bank}}/alice and {{bank}}/bob",
                    quoted(first),
                    quoted(access.key())
                ));
            }
        }
        Ok(())
    }
}

#[doc(hidden)]
impl Txn {
    /// Returns the accesses of the conditions and of both branches.
    pub fn accesses(&self) -> impl Iterator<Item = Access<'_>> {
        use Condition::{Absent, CreateRevision, Etag, Exists, ModRevision, Unchanged, Value, Version};
        let conditions = self.conditions.iter().map(|condition| match condition {
            Exists(key) | Absent(key) | Etag(key, _) | Value(key, _) => Access::Read(key),
            Version(key, _) | CreateRevision(key, _) | ModRevision(key, _) => Access::Read(key),
            Unchanged { keys, .. } => Access::Scan(keys),
        });
        conditions.chain(self.then.iter().chain(&self.otherwise).map(|op| match op {
            Op::Write(write) => Access::Write(write),
            Op::Get(key) => Access::Read(key),
            Op::Scan { keys, .. } => Access::Scan(keys),
        }))
    }

    pub fn writes(&self) -> impl Iterator<Item = &Write> {
        self.accesses()
            .filter_map(|access| if let Access::Write(write) = access { Some(write) } else { None })
    }

    pub fn is_read_only(&self) -> bool {
        self.writes().next().is_none()
    }

    pub fn branch(&self, succeeded: bool) -> &[Op] {
        if succeeded { &self.then } else { &self.otherwise }
    }

    /// Returns a key with the tag of the transaction.
    pub fn key(&self) -> Bytes {
        self.accesses().next().map(Access::key).cloned().unwrap_or_default()
    }

    /// Returns the size of all keys and values.
    pub fn bytes(&self) -> usize {
        let values = self
            .conditions
            .iter()
            .map(|it| if let Condition::Value(_, value) = it { value.len() } else { 0 });
        let others = self.accesses().map(|access| match access {
            Access::Read(key) => key.len(),
            Access::Scan(keys) => keys.start.len() + keys.end.len(),
            Access::Write(write) => write.bytes(),
        });
        values.chain(others).sum()
    }
}
