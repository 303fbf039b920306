//! The meaning of each write: what it does to the record of its key. The state machine of the server and the fake servers
//! of the tests all use [`Write::apply`].
//!
//! The effect may depend only on the write, its [`Moment`] and the record of its own key. Otherwise, a log could not be
//! replayed over records that already contain some of its effects.

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128_with_seed};

use super::{Action, Outcome, Write};
use crate::error::{Error, Reason};
use crate::proto::v1;
use crate::{Etag, Precondition};

/// The state of a key on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub struct Record {
    pub value: Bytes,
    /// Number of puts and additions since the key was created, including the one that created it.
    pub version: u64,
    /// Revision of the write that created the key.
    pub create_revision: u64,
    /// Revision of the last put or addition.
    pub mod_revision: u64,
    /// Names that write. Only a touch keeps it.
    pub etag: Etag,
    /// Time until the record expires, in milliseconds, or 0 if it does not expire. In stored records, this is the
    /// partition time at which the record expires.
    pub expiry: u64,
}

impl Record {
    /// Returns whether a stored record has expired at partition time `now`. Stamps are rounded down, so a record lives
    /// until the end of the millisecond in which it expires.
    pub fn has_expired(&self, now: u64) -> bool {
        self.expiry != 0 && self.expiry < now
    }

    /// Converts the expiry of a stored record to the remaining time. Returns `None` if the record has expired.
    pub fn at(self, now: u64) -> Option<Record> {
        if self.expiry == 0 {
            return Some(self);
        }
        let left = self.expiry.checked_sub(now)?;
        // In the last millisecond, the remaining time would be 0, which means that the record does not expire.
        Some(Record { expiry: left.max(1), ..self })
    }

    /// Returns the hash of a stored record: the XXH3-128 hash of its value. The seed is the XXH3-64 hash of the other
    /// fields, which in turn is seeded with the XXH3-64 hash of the key.
    ///
    /// It does not depend on how the record is stored, so that replicas and backups can be compared.
    pub fn hash(&self, key: &[u8]) -> u128 {
        // The first two bytes are the kind of the record, and flags.
        let mut fields = [0; 42];
        fields[0] = 1;
        fields[2..10].copy_from_slice(&self.version.to_le_bytes());
        fields[10..18].copy_from_slice(&self.create_revision.to_le_bytes());
        fields[18..26].copy_from_slice(&self.mod_revision.to_le_bytes());
        fields[26..34].copy_from_slice(&self.etag.to_bits().to_le_bytes());
        fields[34..42].copy_from_slice(&self.expiry.to_le_bytes());
        xxh3_128_with_seed(&self.value, xxh3_64_with_seed(&fields, xxh3_64(key)))
    }

    /// Returns the change that creates this stored record.
    pub fn to_change(self, key: Bytes) -> v1::Change {
        let Record { value, version, create_revision, mod_revision, etag, expiry } = self;
        v1::Change {
            kind: v1::EventKind::Put.into(),
            key,
            value,
            version,
            create_revision,
            mod_revision,
            etag: etag.to_bits(),
            expiry_ms: expiry,
            revision: mod_revision,
            ..v1::Change::default()
        }
    }

    /// Returns the stored record after a change, or `None` after a removal.
    pub fn after(change: &v1::Change) -> Option<Record> {
        let v1::Change { ref value, version, create_revision, mod_revision, etag, expiry_ms: expiry, .. } =
            *change;
        let etag = Etag::from_bits(etag);
        (version > 0).then(|| Record {
            value: value.clone(),
            version,
            create_revision,
            mod_revision,
            etag,
            expiry,
        })
    }

    pub fn to_wire(self, key: Bytes) -> v1::Record {
        let Record { value, version, create_revision, mod_revision, etag, expiry } = self;
        v1::Record {
            key,
            value,
            version,
            create_revision,
            mod_revision,
            etag: etag.to_wire(),
            ttl_ms: expiry,
        }
    }

    /// Returns the key and the record.
    pub fn from_wire(record: v1::Record) -> (Bytes, Record) {
        let v1::Record { key, value, version, create_revision, mod_revision, etag, ttl_ms } = record;
        let etag = Etag::from_wire(&etag).unwrap_or_default();
        (key, Record { value, version, create_revision, mod_revision, etag, expiry: ttl_ms })
    }
}

/// Returns the revision from which a restored or recovered cluster continues. `clock` is the Unix time in microseconds, and
/// `highest` the highest known revision. The result exceeds the clock only if that is wrong, because two restores of one
/// backup would then get the same revisions.
pub fn revision_after_loss(clock: u64, highest: u64) -> u64 {
    if clock > highest { clock } else { highest.saturating_add(1 << 32) }
}

/// When a write is applied.
#[derive(Debug, Clone, Copy, Default)]
pub struct Moment {
    pub revision: u64,
    /// The partition time in milliseconds.
    pub now: u64,
    /// Makes the ETags of this cluster differ from those of any other.
    pub etag_seed: u64,
}

/// What a write does to the stored record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    Store(Record),
    Remove,
    Nothing,
}

/// Why a write had no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub struct Rejection {
    /// 0 if the key does not exist.
    pub current_version: u64,
    pub cause: Cause,
}

/// What a [`Rejection`] is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub enum Cause {
    /// A precondition on the existence or the version of the key.
    Version,
    /// A precondition on the create revision. Like the next one, it can fail although the version is the expected one.
    CreateRevision,
    Etag,
    NotANumber,
    Overflow,
}

impl From<Rejection> for Error {
    fn from(Rejection { current_version, cause }: Rejection) -> Error {
        let message = match cause {
            _ if current_version == 0 => "precondition failed: the key does not exist".into(),
            Cause::Version => format!("precondition failed: the key exists with version {current_version}"),
            Cause::CreateRevision => "precondition failed: the key has another create_revision".into(),
            Cause::Etag => "precondition failed: the key has another ETag".into(),
            Cause::NotANumber => "nothing was added: the value is not a 64-bit integer".into(),
            Cause::Overflow => "nothing was added: the sum exceeds the range of 64-bit integers".to_string(),
        };
        Error::new(Reason::PreconditionFailed, message).with("current_version", current_version)
    }
}

/// Checks a precondition against a record that has not expired.
fn check(precondition: Precondition, current: Option<&Record>) -> Result<(), Cause> {
    let (holds, cause) = match precondition {
        Precondition::None => return Ok(()),
        Precondition::Exists => (current.is_some(), Cause::Version),
        Precondition::Absent => (current.is_none(), Cause::Version),
        Precondition::Version(version) => {
            (current.map_or(0, |record| record.version) == version, Cause::Version)
        }
        Precondition::CreateRevision(revision) => {
            (current.is_some_and(|record| record.create_revision == revision), Cause::CreateRevision)
        }
        Precondition::Etag(etag) => (current.is_some_and(|record| record.etag == etag), Cause::Etag),
    };
    if holds { Ok(()) } else { Err(cause) }
}

impl Write {
    /// Applies the write to the stored record of its key, which may have expired. `position` is its index among the
    /// operations that share the moment.
    #[doc(hidden)]
    pub fn apply(
        self,
        stored: Option<&Record>,
        at: Moment,
        position: usize,
    ) -> Result<(Outcome, Effect), Rejection> {
        let current = stored.filter(|record| !record.has_expired(at.now));
        let current_version = current.map_or(0, |record| record.version);
        let reject = |cause| Rejection { current_version, cause };
        check(self.precondition, current).map_err(reject)?;
        let outcome = Outcome { revision: at.revision, existed: current.is_some(), ..Outcome::default() };
        let set = |value, expiry, sum| {
            let version = current_version + 1;
            let create_revision = current.map_or(at.revision, |record| record.create_revision);
            let etag = Etag::of_write(at.etag_seed, at.revision, position);
            let record = Record { value, version, create_revision, mod_revision: at.revision, etag, expiry };
            (Outcome { version, etag: Some(etag), sum, ..outcome }, Effect::Store(record))
        };
        let after = |ttl_ms| at.now.saturating_add(ttl_ms);
        // A touch changes nothing that a condition can test.
        let touch = |expiry| match current {
            Some(old) => {
                (Outcome { etag: Some(old.etag), ..outcome }, Effect::Store(Record { expiry, ..old.clone() }))
            }
            None => (outcome, Effect::Nothing),
        };
        let kept = current.map(|record| record.expiry);
        Ok(match self.action {
            Action::Put { value, ttl_ms } => set(value, ttl_ms.map_or(0, after), None),
            Action::Delete => (outcome, Effect::Remove),
            Action::PutKeepingTtl { value } => set(value, kept.unwrap_or(0), None),
            Action::Touch { ttl_ms } => touch(after(ttl_ms)),
            Action::Persist => touch(0),
            Action::Add { delta, ttl_ms } => {
                let number = |record: &Record| str::from_utf8(&record.value).ok()?.parse::<i64>().ok();
                let old = current.map_or(Some(0), number).ok_or(reject(Cause::NotANumber))?;
                let sum = old.checked_add(delta).ok_or(reject(Cause::Overflow))?;
                set(sum.to_string().into(), kept.or(ttl_ms.map(after)).unwrap_or(0), Some(sum))
            }
        })
    }
}
