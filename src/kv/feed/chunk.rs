//! Packs the changes of some consecutive revisions into one allocation. The layout never leaves the process.

use std::sync::{Arc, Weak};

use bytes::{BufMut as _, Bytes};
use prost::encoding::{decode_varint, encode_varint};
use tokio::time::Instant;

use crate::proto::v1::{self, Event, EventKind};

/// Larger values are kept separately, and are evicted first. Otherwise, a few of them would displace the changes that
/// all other watchers need.
pub(super) const INLINE_BYTES_MAX: usize = 16 * 1024;

/// The size up to which a writer keeps its buffer between chunks.
const BUFFER_BYTES: usize = 4096;

/// A [`v1::Change`] that borrows its key and its value.
#[derive(Debug, Default)]
pub(super) struct Change<'a> {
    pub kind: EventKind,
    pub revision: u64,
    pub key: &'a [u8],
    /// Empty if the value is large and not at hand.
    pub value: &'a [u8],
    pub value_bytes: usize,
    pub version: u64,
    pub create_revision: u64,
    pub ttl_ms: u64,
    pub expiry: u64,
    pub replaced_hash: u64,
    pub replaced_expiry: u64,
}

impl Change<'_> {
    pub fn of(raw: &v1::Change) -> Change<'_> {
        let omitted = Some(raw.omitted_bytes as usize).filter(|bytes| *bytes > INLINE_BYTES_MAX);
        Change {
            kind: raw.kind(),
            revision: raw.mod_revision,
            key: &raw.key,
            value: &raw.value,
            value_bytes: omitted.unwrap_or(raw.value.len()),
            version: raw.version,
            create_revision: raw.create_revision,
            ttl_ms: raw.ttl_ms,
            expiry: raw.expiry,
            replaced_hash: raw.replaced_hash,
            replaced_expiry: raw.replaced_expiry,
        }
    }

    /// Copies the change. Omits its large value if that was evicted.
    pub fn to_raw(&self, large: Option<&Weak<Bytes>>) -> v1::Change {
        let value = large
            .and_then(Weak::upgrade)
            .map_or_else(|| Bytes::copy_from_slice(self.value), |it| Bytes::clone(&it));
        v1::Change {
            kind: self.kind.into(),
            key: Bytes::copy_from_slice(self.key),
            omitted_bytes: (self.value_bytes - value.len()) as u32,
            value,
            version: self.version,
            create_revision: self.create_revision,
            mod_revision: self.revision,
            ttl_ms: self.ttl_ms,
            expiry: self.expiry,
            replaced_hash: self.replaced_hash,
            replaced_expiry: self.replaced_expiry,
        }
    }

    /// Copies the change. Returns `None` if its large value was evicted.
    pub fn to_event(&self, large: Option<&Weak<Bytes>>) -> Option<Event> {
        let Change { kind, revision: mod_revision, version, create_revision, ttl_ms, .. } = *self;
        let value = match large {
            _ if kind == EventKind::Touch => Bytes::new(),
            Some(large) => Bytes::clone(&*large.upgrade()?),
            None => Bytes::copy_from_slice(self.value),
        };
        let key = Bytes::copy_from_slice(self.key);
        let record = v1::Record { key, value, version, create_revision, mod_revision, ttl_ms };
        Some(Event { kind: kind.into(), record: Some(record) })
    }
}

#[derive(Debug, Default)]
pub(super) struct ChunkWriter {
    last: u64,
    data: Vec<u8>,
    large: Vec<Option<Arc<Bytes>>>,
}

impl ChunkWriter {
    pub fn push(&mut self, change: &Change<'_>) {
        let Change { kind, revision, key, value, value_bytes, version, create_revision, .. } = *change;
        let numbers = [kind as u64, revision, version, create_revision, key.len() as u64, value_bytes as u64];
        for number in numbers.into_iter().chain([
            change.ttl_ms,
            change.expiry,
            change.replaced_hash,
            change.replaced_expiry,
        ]) {
            encode_varint(number, &mut self.data);
        }
        self.data.put_slice(key);
        match value_bytes {
            0..=INLINE_BYTES_MAX => self.data.put_slice(value),
            _ => {
                self.large.push((value.len() == value_bytes).then(|| Arc::new(Bytes::copy_from_slice(value))))
            }
        }
        self.last = revision;
    }

    /// Returns the changes so far, if there are any, and the only strong references to their large values.
    pub fn take(&mut self) -> Option<(Chunk, Vec<Arc<Bytes>>)> {
        if self.data.is_empty() {
            return None;
        }
        let large = self.large.iter().map(|it| it.as_ref().map(Arc::downgrade).unwrap_or_default()).collect();
        let chunk = Chunk { last: self.last, created: Instant::now(), data: self.data[..].into(), large };
        self.data.clear();
        self.data.shrink_to(BUFFER_BYTES);
        Some((chunk, self.large.drain(..).flatten().collect()))
    }
}

#[derive(Debug)]
pub(super) struct Chunk {
    /// The revision of the last change.
    pub last: u64,
    pub created: Instant,
    data: Box<[u8]>,
    large: Box<[Weak<Bytes>]>,
}

impl Chunk {
    /// Returns the memory without the large values. The queue of chunks may be half empty.
    pub fn bytes(&self) -> usize {
        2 * size_of::<Chunk>() + self.data.len() + self.large.len() * 2 * size_of::<Bytes>()
    }

    /// Returns the changes, each with its value if that is large.
    pub fn changes(&self) -> impl Iterator<Item = (Change<'_>, Option<&Weak<Bytes>>)> {
        let (mut rest, mut large) = (&self.data[..], self.large.iter());
        std::iter::from_fn(move || {
            rest.first()?;
            let mut number = |()| decode_varint(&mut rest).expect("`push` has written ten numbers");
            let [kind, revision, version, create_revision, key_bytes, value_bytes] = [(); 6].map(&mut number);
            let [ttl_ms, expiry, replaced_hash, replaced_expiry] = [(); 4].map(number);
            let kind = EventKind::try_from(kind as i32).unwrap_or_default();
            let key = rest.split_off(..key_bytes as usize)?;
            let large = if value_bytes as usize > INLINE_BYTES_MAX { large.next() } else { None };
            let value = if large.is_some() { &[] } else { rest.split_off(..value_bytes as usize)? };
            let change = Change {
                kind,
                revision,
                key,
                value,
                value_bytes: value_bytes as usize,
                version,
                create_revision,
                ttl_ms,
                expiry,
                replaced_hash,
                replaced_expiry,
            };
            Some((change, large))
        })
    }
}
