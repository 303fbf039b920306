//! Records and the conditions on them, as applications see them.

use std::time::Duration;

use bytes::Bytes;

use crate::Etag;
use crate::proto::v1;

/// A condition for a write. If it does not hold, the write fails with
/// [`PreconditionFailed`](crate::error::Reason::PreconditionFailed) and has no effect.
// The order of the variants is part of the format of the log, so add new ones at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
#[non_exhaustive]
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
    /// The key exists.
    Exists,
}

/// The options of a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PutOptions {
    /// Write only if this condition holds.
    pub precondition: Precondition,
    /// The time until the key expires, rounded down to milliseconds. If `None`, the key never expires, even if it
    /// previously had a time to live.
    pub ttl: Option<Duration>,
}

/// The options of a watch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// Resume an earlier watch of the same keys from its position.
    pub position: Bytes,
    /// Omit the present records, also after a reset.
    pub changes_only: bool,
    /// Omit the values.
    pub keys_only: bool,
    /// Include touches, which change only the time to live.
    pub touches: bool,
}

/// A key with its value and version.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The key.
    pub key: Bytes,
    /// The value. Empty if a scan returns only keys.
    pub value: Bytes,
    /// The number of puts since the key was created: 1 after the first one. It starts again at 1 if the key is deleted
    /// and created again.
    pub version: u64,
    /// The revision of the put that created the key.
    ///
    /// Revisions order the writes of a partition. They are not comparable across partitions.
    pub create_revision: u64,
    /// The revision of the last put or addition. A touch does not change it.
    pub mod_revision: u64,
    /// Names the write that has set this value, for [`Precondition::Etag`].
    pub etag: Etag,
    /// The time until the key expires. `None` if it does not expire.
    pub ttl: Option<Duration>,
}

impl From<v1::Record> for Record {
    fn from(record: v1::Record) -> Record {
        Record {
            key: record.key,
            value: record.value,
            version: record.version,
            create_revision: record.create_revision,
            mod_revision: record.mod_revision,
            etag: Etag::from_wire(&record.etag).unwrap_or_default(),
            ttl: (record.ttl_ms > 0).then(|| Duration::from_millis(record.ttl_ms)),
        }
    }
}

/// Returns the end (exclusive) of the range of keys that start with `prefix`, or `None` if no key is greater than all
/// of them.
///
/// ```
/// assert_eq!(rushkv_protocol::prefix_end(b"user:").as_deref(), Some(&b"user;"[..]));
/// assert_eq!(rushkv_protocol::prefix_end(b"\xff"), None);
/// ```
pub fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let keep = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=keep].to_vec();
    end[keep] += 1;
    Some(end.into())
}

/// The reasons of the problems because of which a node serves no clients.
#[doc(hidden)]
pub mod exclusions {
    pub const NODE_REMOVED: &str = "NODE_REMOVED";
    pub const NODE_FENCED: &str = "NODE_FENCED";
    pub const NODE_OUTDATED: &str = "NODE_OUTDATED";
    pub const GROUP0_CONTRADICTED: &str = "GROUP0_CONTRADICTED";
    pub const ALL: [&str; 4] = [NODE_REMOVED, NODE_FENCED, NODE_OUTDATED, GROUP0_CONTRADICTED];
}

/// Returns the problem because of which the responding node serves no clients, such as `NODE_REMOVED`.
pub fn removed(info: &v1::InfoResponse) -> Option<&v1::Problem> {
    let name = &info.answered_by.as_ref()?.name;
    info.problems
        .iter()
        .find(|problem| exclusions::ALL.contains(&&*problem.reason) && problem.nodes.contains(name))
}

/// The values of `Restore.expired_before_unix_ms` that mark a standby. As times, they leave out no key.
pub const STANDBY_FOLLOWS: u64 = 1;
pub const STANDBY_IS_PROMOTED: u64 = 2;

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
}
