//! One change to one key. Watchers, backups and splits all read this type, with more or less [detail](super::Detail).

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_protocol::Etag;

use crate::kv::Record;

/// What a log entry has done to a key. `B` is `&[u8]` while the change is packed or unpacked.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Change<B = Bytes> {
    pub key: B,
    /// The place of the change in the feed, or 0 for a record of a page.
    pub revision: u64,
    /// The revision of the write that has set or removed the value. For a touch, that is an earlier one.
    pub mod_revision: u64,
    pub effect: Effect<B>,
    /// The previous record, with which a backup verifies that it has missed no change.
    pub replaced: Option<Replaced>,
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Effect<B = Bytes> {
    Put(Written<B>),
    /// Only the expiry has changed.
    Touch(Written<B>),
    Delete,
    Expire,
}

/// The record after a put or a touch.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Written<B = Bytes> {
    pub value: Value<B>,
    pub version: u64,
    pub create_revision: u64,
    pub etag: Etag,
    /// As in a stored [`Record`].
    pub expiry: u64,
    /// The time to live that watchers see, as in [`Record::at`].
    pub ttl_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Value<B = Bytes> {
    Present(B),
    /// The reader does not need the value, or the ring has evicted it.
    Omitted {
        bytes: usize,
    },
}

/// The hash and the expiry of a stored record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Replaced {
    pub hash: u64,
    pub expiry: u64,
}

impl Change {
    /// Returns a stored record as an item of a page.
    pub fn stored(key: Bytes, record: Record) -> Change {
        Change::put(key, record, 0)
    }

    /// Returns a stored record as watchers see it at the partition time `now`, or `None` if it has expired.
    pub fn visible(key: Bytes, record: Record, now: u64) -> Option<Change> {
        if record.has_expired(now) {
            return None;
        }
        let ttl_ms = time_to_live(&record, now);
        Some(Change::put(key, record, ttl_ms))
    }

    fn put(key: Bytes, record: Record, ttl_ms: u64) -> Change {
        let Record { value, version, create_revision, mod_revision, etag, expiry } = record;
        let written =
            Written { value: Value::Present(value), version, create_revision, etag, expiry, ttl_ms };
        Change { key, revision: 0, mod_revision, effect: Effect::Put(written), replaced: None }
    }

    /// Returns the key and its stored record after the change. Use it only for changes that a leader has returned with
    /// [`Detail::Stored`](super::Detail::Stored), because others may lack their values.
    pub fn into_record(self) -> (Bytes, Option<Record>) {
        let record = match self.effect {
            Effect::Put(written) | Effect::Touch(written) => Some(Record {
                value: written.value.into_bytes(),
                version: written.version,
                create_revision: written.create_revision,
                mod_revision: self.mod_revision,
                etag: written.etag,
                expiry: written.expiry,
            }),
            Effect::Delete | Effect::Expire => None,
        };
        (self.key, record)
    }

    /// Returns the size of the key and the value, if that is present.
    pub fn data_bytes(&self) -> usize {
        match self.effect.written() {
            Some(Written { value: Value::Present(value), .. }) => self.key.len() + value.len(),
            _ => self.key.len(),
        }
    }

    /// Returns the memory that the change needs.
    pub fn bytes(&self) -> usize {
        size_of::<Change>() + self.data_bytes()
    }
}

impl<B> Effect<B> {
    pub fn written(&self) -> Option<&Written<B>> {
        match self {
            Effect::Put(written) | Effect::Touch(written) => Some(written),
            Effect::Delete | Effect::Expire => None,
        }
    }

    pub fn written_mut(&mut self) -> Option<&mut Written<B>> {
        match self {
            Effect::Put(written) | Effect::Touch(written) => Some(written),
            Effect::Delete | Effect::Expire => None,
        }
    }

    /// Replaces the value of a put or a touch.
    pub(super) fn map_value<C>(&self, convert: impl FnOnce(&Value<B>) -> Value<C>) -> Effect<C> {
        let convert = |written: &Written<B>| {
            let Written { ref value, version, create_revision, etag, expiry, ttl_ms } = *written;
            Written { value: convert(value), version, create_revision, etag, expiry, ttl_ms }
        };
        match self {
            Effect::Put(written) => Effect::Put(convert(written)),
            Effect::Touch(written) => Effect::Touch(convert(written)),
            Effect::Delete => Effect::Delete,
            Effect::Expire => Effect::Expire,
        }
    }
}

impl<B: AsRef<[u8]>> Value<B> {
    /// Returns the size of the value, even if it is omitted.
    pub fn size(&self) -> usize {
        match self {
            Value::Present(value) => value.as_ref().len(),
            Value::Omitted { bytes } => *bytes,
        }
    }
}

impl Value {
    /// Returns the value, or no bytes if it is omitted.
    pub fn into_bytes(self) -> Bytes {
        match self {
            Value::Present(value) => value,
            Value::Omitted { .. } => Bytes::new(),
        }
    }
}

impl Replaced {
    /// Returns `None` for the default, with which chunks and messages say that there was no record.
    pub fn if_any(self) -> Option<Replaced> {
        (self != Replaced::default()).then_some(self)
    }
}

/// Returns the time that a stored record has left. It is 0 only if the record does not expire.
pub(super) fn time_to_live(record: &Record, now: u64) -> u64 {
    if record.expiry == 0 { 0 } else { record.expiry.saturating_sub(now).max(1) }
}
