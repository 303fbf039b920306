//! Packs the changes of some consecutive revisions into one allocation. The layout never leaves the process.
//!
//! Each change is a sequence of numbers, followed by its key and, unless that is large, its value.

use std::sync::{Arc, Weak};

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::encoding::{decode_varint, encode_varint};
use rushkv_protocol::Etag;
use tokio::time::Instant;

use super::{Change, Detail, Effect, Replaced, Value, Written};

/// Larger values are kept separately, and are evicted first. Otherwise, a few of them would displace the changes that
/// all other watchers need.
pub(super) const INLINE_BYTES_MAX: usize = 16 * 1024;

/// A chunk of this size ends with its revision. The allocator reuses such small blocks, while a buffer that grows with each batch
/// costs copies and page faults.
const CHUNK_BYTES: usize = 8 * 1024;

/// The size up to which a writer keeps its buffer between chunks.
const BUFFER_BYTES: usize = 2 * CHUNK_BYTES;

const PUT: u64 = 0;
const TOUCH: u64 = 1;
const DELETE: u64 = 2;
const EXPIRE: u64 = 3;

/// A change that is borrowed from a chunk.
#[derive(Debug)]
pub(super) struct Packed<'a> {
    /// Its value is omitted if it is large.
    pub change: Change<&'a [u8]>,
    large: Option<&'a Weak<Bytes>>,
}

impl Packed<'_> {
    /// Copies the change. A value that was evicted stays omitted.
    pub fn unpack(&self, detail: Detail) -> Change {
        let Change { key, revision, mod_revision, ref effect, replaced } = self.change;
        let needs_value = detail.needs_value(effect);
        let large = self.large.filter(|_| needs_value).and_then(Weak::upgrade);
        let effect = effect.map_value(|value| match (value, large) {
            (_, Some(large)) => Value::Present(Bytes::clone(&large)),
            (Value::Present(value), None) if needs_value => Value::Present(Bytes::copy_from_slice(value)),
            (value, None) => Value::Omitted { bytes: value.size() },
        });
        let replaced = replaced.filter(|_| detail == Detail::Stored);
        Change { key: Bytes::copy_from_slice(key), revision, mod_revision, effect, replaced }
    }
}

#[derive(Debug, Default)]
pub(super) struct ChunkWriter {
    last: u64,
    data: Vec<u8>,
    large: Vec<Option<Arc<Bytes>>>,
    complete: Vec<Complete>,
}

/// A chunk, and the only strong references to its large values.
pub(super) type Complete = (Chunk, Vec<Arc<Bytes>>);

impl ChunkWriter {
    /// Only a large value may be omitted.
    pub fn push(&mut self, change: &Change<impl AsRef<[u8]>>) {
        if self.data.len() >= CHUNK_BYTES && change.revision != self.last {
            self.end_chunk();
        }
        let kind = match change.effect {
            Effect::Put(_) => PUT,
            Effect::Touch(_) => TOUCH,
            Effect::Delete => DELETE,
            Effect::Expire => EXPIRE,
        };
        let key = change.key.as_ref();
        let replaced = change.replaced.unwrap_or_default();
        // The difference is usually 0, which takes one byte.
        let age = change.revision.wrapping_sub(change.mod_revision);
        self.put_numbers([kind, change.revision, age, replaced.hash, replaced.expiry, key.len() as u64]);
        self.data.put_slice(key);
        if let Some(written) = change.effect.written() {
            self.put_numbers([written.version, written.create_revision, written.expiry, written.ttl_ms]);
            self.data.put_u64_le(written.etag.to_bits());
            self.put_value(&written.value);
        }
        self.last = change.revision;
    }

    fn put_value(&mut self, value: &Value<impl AsRef<[u8]>>) {
        let size = value.size();
        match value {
            Value::Present(value) if size <= INLINE_BYTES_MAX => {
                self.put_numbers([size as u64]);
                self.data.put_slice(value.as_ref());
            }
            Value::Present(value) => {
                self.put_numbers([size as u64]);
                self.large.push(Some(Arc::new(Bytes::copy_from_slice(value.as_ref()))));
            }
            Value::Omitted { .. } => {
                // The size tells the reader where the value is, so it must be large even if another node sent nonsense.
                self.put_numbers([size.max(INLINE_BYTES_MAX + 1) as u64]);
                self.large.push(None);
            }
        }
    }

    fn put_numbers<const N: usize>(&mut self, numbers: [u64; N]) {
        for number in numbers {
            encode_varint(number, &mut self.data);
        }
    }

    /// Returns the changes so far.
    pub fn take(&mut self) -> Vec<Complete> {
        self.end_chunk();
        std::mem::take(&mut self.complete)
    }

    fn end_chunk(&mut self) {
        if self.data.is_empty() {
            return;
        }
        let downgrade = |value: &Option<Arc<Bytes>>| value.as_ref().map(Arc::downgrade).unwrap_or_default();
        let large = self.large.iter().map(downgrade).collect();
        let chunk = Chunk { last: self.last, created: Instant::now(), data: self.data[..].into(), large };
        self.data.clear();
        self.data.shrink_to(BUFFER_BYTES);
        self.complete.push((chunk, self.large.drain(..).flatten().collect()));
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

    pub fn changes(&self) -> impl Iterator<Item = Packed<'_>> {
        ChunkReader { data: &self.data, large: self.large.iter() }
    }
}

struct ChunkReader<'a> {
    data: &'a [u8],
    large: std::slice::Iter<'a, Weak<Bytes>>,
}

impl ChunkReader<'_> {
    fn numbers<const N: usize>(&mut self) -> [u64; N] {
        std::array::from_fn(|_| decode_varint(&mut self.data).expect("`push` has written these numbers"))
    }
}

impl<'a> Iterator for ChunkReader<'a> {
    type Item = Packed<'a>;

    fn next(&mut self) -> Option<Packed<'a>> {
        if self.data.is_empty() {
            return None;
        }
        let [kind, revision, age, hash, expiry, key_bytes] = self.numbers();
        let mod_revision = revision.wrapping_sub(age);
        let replaced = Replaced { hash, expiry }.if_any();
        let key = self.data.split_off(..key_bytes as usize)?;
        let mut large = None;
        let effect = match kind {
            DELETE => Effect::Delete,
            EXPIRE => Effect::Expire,
            _ => {
                let [version, create_revision, expiry, ttl_ms] = self.numbers();
                let etag = Etag::from_bits(self.data.try_get_u64_le().ok()?);
                let [value_bytes] = self.numbers();
                let bytes = value_bytes as usize;
                let value = if bytes > INLINE_BYTES_MAX {
                    large = self.large.next();
                    Value::Omitted { bytes }
                } else {
                    Value::Present(self.data.split_off(..bytes)?)
                };
                let written = Written { value, version, create_revision, etag, expiry, ttl_ms };
                if kind == TOUCH { Effect::Touch(written) } else { Effect::Put(written) }
            }
        };
        Some(Packed { change: Change { key, revision, mod_revision, effect, replaced }, large })
    }
}
