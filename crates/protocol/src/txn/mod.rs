//! A transaction has one shape, from the client to the leader that evaluates it: [`Txn`].

#[cfg(any(test, feature = "server"))]
pub mod effect;
#[cfg(test)]
mod tests;
mod wire;

use bytes::Bytes;

use crate::error::{Error, Result, invalid};
use crate::limits::{MESSAGE_BYTES_MAX, TXN_ITEMS_MAX, TXN_RANGES_MAX, TXN_TAGS_MAX, check_key, check_size};
use crate::partitioning::{hash, hash_tag};
use crate::{Etag, Keys, Outcome, Record, Write};

/// Conditions, and the operations to run if they hold or if they don't. Run it with `Client::txn`.
///
/// The keys can have up to 128 different [tags](crate::partitioning::hash_tag). With only one, the transaction is fastest.
///
/// ```
/// # use rushkv_protocol::{Condition, Op, Txn, Write};
/// let upgrade = Txn::default()
///     .when(Condition::Value("app/{u1}/plan".into(), "free".into()))
///     .then(Write::put("app/{u1}/plan", "pro"))
///     .then(Write::add("app/{u1}/credits", 100))
///     .otherwise(Op::Get("app/{u1}/plan".into()));
/// assert!(upgrade.check().is_ok());
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub struct Txn {
    /// Up to 1024 conditions.
    #[cfg_attr(
        feature = "server",
        borsh(deserialize_with = "crate::limits::bounded_list::<TXN_ITEMS_MAX, _>")
    )]
    pub conditions: Vec<Condition>,
    /// Up to 1024 operations, which run if all conditions hold. Each sees the writes before it.
    #[cfg_attr(
        feature = "server",
        borsh(deserialize_with = "crate::limits::bounded_list::<TXN_ITEMS_MAX, _>")
    )]
    pub then: Vec<Op>,
    /// The operations that run if a condition does not hold.
    #[cfg_attr(
        feature = "server",
        borsh(deserialize_with = "crate::limits::bounded_list::<TXN_ITEMS_MAX, _>")
    )]
    pub otherwise: Vec<Op>,
}

/// A condition of a [`Txn`]. A missing key has version 0 and revisions 0. A touch breaks no condition.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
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
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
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
    /// The index of the first of the [conditions](Txn::conditions) that does not hold. While other calls write to the keys,
    /// a transaction with several tags and an empty `otherwise` may name a later one that does not hold.
    pub failed_condition: Option<usize>,
    /// The revision of all writes of the transaction, at which it also read. It is 0 if the keys have several tags, because
    /// each tag then has its own.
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
    /// - [`InvalidArgument`](crate::error::Reason::InvalidArgument): the transaction is empty, a range does not contain a
    ///   whole tag, or a write is invalid.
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
        if self.accesses().next().is_none() {
            return invalid("the transaction is empty; add a condition or an operation");
        }
        for access in self.accesses() {
            match access {
                Access::Read(key) => check_key(key)?,
                Access::Write(write) => write.check()?,
                Access::Scan(keys) if keys.tag().is_some() => keys.check()?,
                Access::Scan(keys) => {
                    return invalid(format!(
                        "{keys} can contain keys with any tag; in a transaction, a range must contain a whole tag, as in \
                         app/{{jobs}}/ready/"
                    ));
                }
            }
        }
        if self.has_one_tag() {
            return Ok(());
        }
        check_size("the keys of the transaction have", self.tags().len(), TXN_TAGS_MAX, "tags").map_err(
            |error| {
                let hint =
                    "use fewer keys, or give some the same tag in braces, as in app/{bank}/alice and app/{bank}/bob";
                Error { message: format!("{error}; {hint}"), ..error }
            },
        )
    }
}

#[doc(hidden)]
impl Condition {
    pub fn access(&self) -> Access<'_> {
        use Condition::{Absent, CreateRevision, Etag, Exists, ModRevision, Unchanged, Value, Version};
        match self {
            Exists(key) | Absent(key) | Etag(key, _) | Value(key, _) => Access::Read(key),
            Version(key, _) | CreateRevision(key, _) | ModRevision(key, _) => Access::Read(key),
            Unchanged { keys, .. } => Access::Scan(keys),
        }
    }
}

#[doc(hidden)]
impl Op {
    pub fn access(&self) -> Access<'_> {
        match self {
            Op::Write(write) => Access::Write(write),
            Op::Get(key) => Access::Read(key),
            Op::Scan { keys, .. } => Access::Scan(keys),
        }
    }
}

#[doc(hidden)]
impl Txn {
    /// Returns the accesses of the conditions and of both branches.
    pub fn accesses(&self) -> impl Iterator<Item = Access<'_>> {
        let ops = self.then.iter().chain(&self.otherwise);
        self.conditions.iter().map(Condition::access).chain(ops.map(Op::access))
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

    pub fn has_one_tag(&self) -> bool {
        let mut keys = self.accesses().map(Access::key);
        let Some(first) = keys.next() else { return true };
        let tag = hash_tag(first);
        keys.all(|key| key == first || hash_tag(key) == tag)
    }

    /// Returns the [hashes](hash) of the tags, in ascending order.
    pub fn tags(&self) -> Vec<u64> {
        // Neighbours often have the same tag, which then needs no new hash.
        let mut previous = None;
        let keys = self.accesses().map(Access::key);
        let different = keys.filter(|key| {
            let tag = Some(hash_tag(key));
            std::mem::replace(&mut previous, tag) != tag
        });
        let mut tags: Vec<u64> = different.map(|key| hash(key)).collect();
        tags.sort_unstable();
        tags.dedup();
        tags
    }

    /// Returns a key with the highest hash. The leader of its partition runs the transaction.
    pub fn key(&self) -> Bytes {
        let mut keys = self.accesses().map(Access::key);
        let key = if self.has_one_tag() { keys.next() } else { keys.max_by_key(|key| hash(key)) };
        key.cloned().unwrap_or_default()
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
