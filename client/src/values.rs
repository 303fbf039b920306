//! The parameters and results of the client's methods, and their conversion to and from gRPC messages.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;

use crate::error::{Error, Reason, Result};
use crate::limits;
use crate::proto::v1;

/// A condition for a write. If it does not hold, the write fails with
/// [`PreconditionFailed`](crate::error::Reason::PreconditionFailed) and has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Precondition {
    /// Always write.
    #[default]
    None,
    /// The key exists and has this [version](Record::version). Versions start at 1, so 0 is invalid. They start
    /// again after a delete or an expiry, so use [`Precondition::Etag`] to protect a value that you have read.
    Version(u64),
    /// The key does not exist. Not valid for deletes.
    Absent,
    /// The key exists and has this [create revision](Record::create_revision). If the key is deleted and created again,
    /// it can have the same version as before, but never the same create revision.
    CreateRevision(u64),
    /// The key exists and has this [ETag](Record::etag), so its value has not changed since it was read.
    Etag(Etag),
}

/// Identifies one value of a key. It changes with every put and addition, but not with a touch, and a key never has the
/// same one twice. Its text form is `CREATE_REVISION-VERSION`, such as `42-3`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub struct Etag {
    /// See [`Record::create_revision`].
    pub create_revision: u64,
    /// See [`Record::version`].
    pub version: u64,
}

impl fmt::Display for Etag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.create_revision, self.version)
    }
}

impl FromStr for Etag {
    type Err = Error;

    fn from_str(text: &str) -> Result<Etag> {
        let parsed = text.split_once('-').and_then(|(create_revision, version)| {
            Some(Etag { create_revision: create_revision.parse().ok()?, version: version.parse().ok()? })
        });
        let hint = "expected an ETag such as 42-3; rushkv-cli -o json get KEY prints it";
        parsed.ok_or_else(|| Error::new(Reason::InvalidArgument, hint))
    }
}

impl From<Etag> for v1::Etag {
    fn from(Etag { create_revision, version }: Etag) -> v1::Etag {
        v1::Etag { create_revision, version }
    }
}

impl Precondition {
    pub(super) fn to_wire(self) -> Option<v1::Precondition> {
        use v1::precondition::Condition;
        let condition = match self {
            Precondition::None => return None,
            Precondition::Version(version) => Condition::Version(version),
            Precondition::Absent => Condition::Absent(true),
            Precondition::CreateRevision(revision) => Condition::CreateRevision(revision),
            Precondition::Etag(etag) => Condition::Etag(etag.into()),
        };
        Some(v1::Precondition { condition: Some(condition) })
    }
}

/// The options of [`put_with`](crate::Client::put_with).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PutOptions {
    /// Write only if this condition holds.
    pub precondition: Precondition,
    /// The time until the key expires, rounded down to milliseconds. If `None`, the key never expires, even if it
    /// previously had a time to live.
    pub ttl: Option<Duration>,
}

/// Converts a time to live to milliseconds. `None` becomes 0.
pub(super) fn ttl_to_wire(ttl: Option<Duration>) -> u64 {
    ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

/// A key with its value and version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The key.
    pub key: Bytes,
    /// The value. Empty if a scan returns [only keys](ScanOptions::keys_only).
    pub value: Bytes,
    /// The number of puts since the key was created: 1 after the first one. It starts again at 1 if the key is deleted
    /// and created again.
    pub version: u64,
    /// The revision of the put that created the key.
    ///
    /// Revisions order the writes of a partition. They are not comparable across partitions.
    pub create_revision: u64,
    /// The revision of the last put or touch.
    pub mod_revision: u64,
    /// The time until the key expires. `None` if it does not expire.
    pub ttl: Option<Duration>,
}

impl Record {
    /// Returns the token for [`Precondition::Etag`].
    pub fn etag(&self) -> Etag {
        Etag { create_revision: self.create_revision, version: self.version }
    }
}

impl From<v1::Record> for Record {
    fn from(record: v1::Record) -> Record {
        Record {
            key: record.key,
            value: record.value,
            version: record.version,
            create_revision: record.create_revision,
            mod_revision: record.mod_revision,
            ttl: (record.ttl_ms > 0).then(|| Duration::from_millis(record.ttl_ms)),
        }
    }
}

/// An operation in a [batch](crate::Client::batch_write).
///
/// ```
/// use rushkv_client::{Precondition, WriteOp};
///
/// let put = WriteOp::put("user:1", "Alice");
/// let precondition = Precondition::Absent;
/// let create = WriteOp::Put { key: "user:2".into(), value: "Bob".into(), precondition, ttl: None };
/// assert_eq!(create.key(), "user:2");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOp {
    /// Sets a key to a value. See [`PutOptions::ttl`].
    Put { key: Bytes, value: Bytes, precondition: Precondition, ttl: Option<Duration> },
    /// Deletes a key.
    Delete { key: Bytes, precondition: Precondition },
    /// Makes an existing key expire after `ttl`.
    Touch { key: Bytes, precondition: Precondition, ttl: Duration },
    /// Adds a number to a value. See [`add`](crate::Client::add).
    Add { key: Bytes, precondition: Precondition, delta: i64 },
}

impl WriteOp {
    /// Returns a put without a precondition.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> WriteOp {
        WriteOp::Put { key: key.into(), value: value.into(), precondition: Precondition::None, ttl: None }
    }

    /// Returns a delete without a precondition.
    pub fn delete(key: impl Into<Bytes>) -> WriteOp {
        WriteOp::Delete { key: key.into(), precondition: Precondition::None }
    }

    /// Returns the key that the operation writes.
    pub fn key(&self) -> &Bytes {
        match self {
            WriteOp::Put { key, .. }
            | WriteOp::Delete { key, .. }
            | WriteOp::Touch { key, .. }
            | WriteOp::Add { key, .. } => key,
        }
    }

    pub(super) fn to_wire(&self) -> v1::WriteOperation {
        use v1::write_operation::Operation;
        let operation = match self.clone() {
            WriteOp::Put { key, value, precondition, ttl } => {
                let (precondition, ttl_ms) = (precondition.to_wire(), ttl_to_wire(ttl));
                Operation::Put(v1::PutRequest { key, value, precondition, ttl_ms, ..Default::default() })
            }
            WriteOp::Delete { key, precondition } => Operation::Delete(v1::DeleteRequest {
                key,
                precondition: precondition.to_wire(),
                ..Default::default()
            }),
            WriteOp::Touch { key, precondition, ttl } => {
                let (precondition, ttl_ms) = (precondition.to_wire(), ttl_to_wire(Some(ttl)));
                Operation::Touch(v1::TouchRequest { key, ttl_ms, precondition, ..Default::default() })
            }
            WriteOp::Add { key, precondition, delta } => Operation::Add(v1::AddRequest {
                key,
                delta,
                precondition: precondition.to_wire(),
                ..Default::default()
            }),
        };
        v1::WriteOperation { operation: Some(operation) }
    }
}

/// The result of a successful put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// The version of the key after the put.
    pub version: u64,
    /// The revision of the put, which becomes the key's [`mod_revision`](Record::mod_revision).
    pub revision: u64,
}

/// The result of a successful delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deleted {
    /// Whether the key existed.
    pub existed: bool,
    /// The revision of the delete.
    pub revision: u64,
}

/// The result of a successful touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Touched {
    /// Whether the key existed.
    pub existed: bool,
    /// The revision of the touch. If the key existed, this is its [`mod_revision`](Record::mod_revision) now.
    pub revision: u64,
}

/// The result of a successful addition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Added {
    /// The sum, which is the new value.
    pub value: i64,
    /// The version of the key after the addition.
    pub version: u64,
    /// The revision of the addition, which becomes the key's [`mod_revision`](Record::mod_revision).
    pub revision: u64,
}

/// The result of a successful operation in a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The operation was a put.
    Put(Written),
    /// The operation was a delete.
    Deleted(Deleted),
    /// The operation was a touch.
    Touched(Touched),
    /// The operation was an addition.
    Added(Added),
}

impl WriteOutcome {
    pub(super) fn revision(&self) -> u64 {
        match self {
            WriteOutcome::Put(written) => written.revision,
            WriteOutcome::Deleted(deleted) => deleted.revision,
            WriteOutcome::Touched(touched) => touched.revision,
            WriteOutcome::Added(added) => added.revision,
        }
    }
}

impl From<v1::PutResponse> for Written {
    fn from(response: v1::PutResponse) -> Written {
        Written { version: response.version, revision: response.revision }
    }
}

impl From<v1::DeleteResponse> for Deleted {
    fn from(response: v1::DeleteResponse) -> Deleted {
        Deleted { existed: response.existed, revision: response.revision }
    }
}

impl From<v1::TouchResponse> for Touched {
    fn from(response: v1::TouchResponse) -> Touched {
        Touched { existed: response.existed, revision: response.revision }
    }
}

impl From<v1::AddResponse> for Added {
    fn from(response: v1::AddResponse) -> Added {
        Added { value: response.value, version: response.version, revision: response.revision }
    }
}

/// The range and the options of a [scan](crate::Client::scan).
///
/// ```
/// use rushkv_client::ScanOptions;
///
/// let last_ten = ScanOptions { reverse: true, ..ScanOptions::prefix("event:").limit(10) };
/// let range = ScanOptions { start: "a".into(), end: "c".into(), keys_only: true, ..ScanOptions::all() };
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScanOptions {
    /// The first key of the range (inclusive). If empty, the range starts at the first key.
    pub start: Bytes,
    /// The end of the range (exclusive). If empty, the range includes the last key.
    pub end: Bytes,
    /// The maximum number of records. `None` means no limit.
    pub limit: Option<u64>,
    /// Omit the values.
    pub keys_only: bool,
    /// Return the records in descending key order.
    pub reverse: bool,
    /// Read from any replica. This works without a majority, but the result may be outdated.
    ///
    /// If some partitions have no readable replica, the scan returns all other records, and then an error whose
    /// metadata contains [`MISSING_PARTITIONS`](crate::MISSING_PARTITIONS).
    pub stale: bool,
}

impl ScanOptions {
    /// Returns the options for a scan of all keys.
    pub fn all() -> ScanOptions {
        ScanOptions::default()
    }

    /// Returns the options for a scan of the keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> ScanOptions {
        let start = prefix.into();
        let end = prefix_end(&start).unwrap_or_default();
        ScanOptions { start, end, ..ScanOptions::default() }
    }

    /// Sets the maximum number of records.
    #[must_use]
    pub fn limit(mut self, limit: u64) -> ScanOptions {
        self.limit = Some(limit);
        self
    }
}

/// Returns the end (exclusive) of the range of keys that start with `prefix`, or `None` if no key is greater than all
/// of them.
///
/// ```
/// assert_eq!(rushkv_client::prefix_end(b"user:").as_deref(), Some(&b"user;"[..]));
/// assert_eq!(rushkv_client::prefix_end(b"\xff"), None);
/// ```
pub fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let keep = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=keep].to_vec();
    end[keep] += 1;
    Some(end.into())
}

/// Returns the problem `NODE_REMOVED` or `NODE_FENCED` if the responding node serves no clients.
pub fn removed(info: &v1::InfoResponse) -> Option<&v1::Problem> {
    let name = &info.answered_by.as_ref()?.name;
    info.problems.iter().find(|problem| {
        ["NODE_REMOVED", "NODE_FENCED"].contains(&&*problem.reason) && problem.nodes.contains(name)
    })
}

/// Checks an operation against the server's limits. The client does this before it sends a request.
///
/// # Errors
///
/// - [`InvalidArgument`](Reason::InvalidArgument): the key is empty, the precondition is not valid for the operation,
///   or the time to live is too short.
/// - [`TooLarge`](Reason::TooLarge): the key or the value exceeds its limit. The message contains the limit.
pub fn check(op: &WriteOp) -> Result<()> {
    limits::check_key(op.key())?;
    let (precondition, ttl) = match op {
        WriteOp::Put { value, precondition, ttl, .. } => {
            limits::check_value(value)?;
            (precondition, *ttl)
        }
        WriteOp::Delete { precondition, .. } => (precondition, None),
        WriteOp::Touch { precondition, ttl, .. } => (precondition, Some(*ttl)),
        WriteOp::Add { precondition, .. } => (precondition, None),
    };
    if ttl.is_some_and(|ttl| ttl < Duration::from_millis(1)) {
        return Err(Error::new(Reason::InvalidArgument, "the time to live is shorter than 1 ms"));
    }
    if matches!(precondition, Precondition::Version(0) | Precondition::CreateRevision(0)) {
        let message = "the precondition requires the version or revision 0, which no key has; to require that the key \
                       does not exist, use Precondition::Absent (--if-absent)";
        return Err(Error::new(Reason::InvalidArgument, message));
    }
    if let WriteOp::Delete { precondition: Precondition::Absent, .. } = op {
        let message = "a delete of a key that must not exist would do nothing; omit the precondition";
        return Err(Error::new(Reason::InvalidArgument, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_prefix_excludes_all_other_keys() {
        for (prefix, end) in [
            (&b"a"[..], Some(&b"b"[..])),
            (b"user:", Some(b"user;")),
            (b"a\xff", Some(b"b")),
            (b"a\xff\xff", Some(b"b")),
            (b"\xff", None),
            (b"", None),
        ] {
            assert_eq!(prefix_end(prefix).as_deref(), end, "{prefix:?}");
        }
    }

    #[test]
    fn checks_values_at_and_above_the_limits() {
        let op = |key: usize, value: usize| WriteOp::put(vec![b'k'; key], vec![0; value]);
        assert!(check(&op(limits::KEY_BYTES_MAX, limits::VALUE_BYTES_MAX)).is_ok());
        let reason = |op: WriteOp| check(&op).unwrap_err().reason;
        assert_eq!(reason(op(0, 0)), Reason::InvalidArgument);
        assert_eq!(reason(op(limits::KEY_BYTES_MAX + 1, 0)), Reason::TooLarge);
        assert_eq!(reason(op(1, limits::VALUE_BYTES_MAX + 1)), Reason::TooLarge);
        let zero = WriteOp::Delete { key: "k".into(), precondition: Precondition::Version(0) };
        assert_eq!(reason(zero), Reason::InvalidArgument);
        let absent = WriteOp::Delete { key: "k".into(), precondition: Precondition::Absent };
        assert_eq!(reason(absent), Reason::InvalidArgument);
        let touch = |ttl| WriteOp::Touch { key: "k".into(), precondition: Precondition::None, ttl };
        assert_eq!(reason(touch(Duration::from_micros(999))), Reason::InvalidArgument);
        assert!(check(&touch(Duration::from_millis(1))).is_ok());
    }
}
