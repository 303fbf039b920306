//! The trees of the database: one for each loaded space, and a root for all other keys. fjall calls them keyspaces.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::RangeBounds as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use fjall::compaction::Leveled;
use fjall::{Database, KeyspaceCreateOptions, KvSeparationOptions, Readable as _, Slice, Snapshot};

use super::convert;
use super::internals::Lsm;
use super::merge_plan::{BLOB_GARBAGE_TENTHS, BLOB_STEPS};
use super::view::Records;
use crate::storage::space::prefix_of;
use crate::storage::{
    ENGINE_KEY_BYTES_MAX, Error, KeyRange, Kind, Order, Result, clamp_bounds, is_empty_range, prefix_range,
};

/// The root's key for the list of trees. [`encode_key`] never returns it.
pub(super) const LIST_KEY: &[u8] = &[0, 1];

/// Keys before and after all records of a space. fjall only merges tables within the key range of the next level.
pub(super) const EDGE_KEYS: [&[u8]; 2] = [&[0], &[0xFF]];

/// Values of this size are stored in blob files, so that merges need not copy them.
const BLOB_BYTES_MIN: u32 = 1024;
const BLOB_FILE_BYTES: u64 = 4 << 20;

/// No record is this large. The stored length of a blob has no checksum.
const VALUE_BYTES_MAX: usize = 64 << 20;

pub(super) struct Tree {
    pub lsm: Lsm,
    /// Whether the tree waits for further pieces of a replica.
    pub is_loading: AtomicBool,
    /// Each long view of the tree has a clone.
    pub long_views: Arc<()>,
    /// The garbage in blob files before the last attempt to remove it.
    pub tried_garbage: AtomicU64,
}

impl Tree {
    /// Opens or creates a tree. fjall stores the options for good, so they leave sealing and merging to RushKV.
    pub fn open(database: &Database, prefix: &[u8]) -> fjall::Result<Arc<Tree>> {
        let keyspace = database.keyspace(&name(prefix), || {
            let never = Leveled::default().with_l0_threshold(u8::MAX).with_table_target_size(1 << 40);
            let blobs = KvSeparationOptions::default()
                .separation_threshold(BLOB_BYTES_MIN)
                .file_target_size(BLOB_FILE_BYTES)
                .staleness_threshold(BLOB_GARBAGE_TENTHS as f32 / 10.0)
                .age_cutoff(1.0 / BLOB_STEPS as f32);
            KeyspaceCreateOptions::default()
                .compaction_strategy(Arc::new(never))
                .max_memtable_size(u64::MAX)
                .with_kv_separation((!prefix.is_empty()).then_some(blobs))
                .manual_journal_persist(true)
        })?;
        Ok(Arc::new(Tree {
            lsm: Lsm { keyspace },
            is_loading: AtomicBool::new(false),
            long_views: Arc::default(),
            tried_garbage: AtomicU64::new(0),
        }))
    }
}

pub(super) fn name(prefix: &[u8]) -> String {
    prefix.iter().fold("records".into(), |name, byte| format!("{name}-{byte:02x}"))
}

/// The trees by prefix. That of the root is empty.
#[derive(Clone)]
pub(super) struct Trees(pub BTreeMap<Bytes, Arc<Tree>>);

impl Trees {
    /// Opens the trees that the root lists. Without the list, a lost directory would look like an empty replica.
    pub fn open(database: &Database) -> Result<Trees> {
        let failed = |error| convert(error, || "opening the trees".into());
        let root = Tree::open(database, &[]).map_err(failed)?;
        let list = root.lsm.keyspace.get(LIST_KEY).map_err(failed)?;
        let (mut rest, mut trees) =
            (list.as_deref().unwrap_or_default(), BTreeMap::from([(Bytes::new(), root)]));
        while let Some(prefix) = prefix_of(rest) {
            if !database.keyspace_exists(&name(prefix)) {
                let message = format!("the files of the keyspace {} are missing", name(prefix));
                return Err(Error::Corrupt { engine: Kind::Fjall, message });
            }
            trees.insert(Bytes::copy_from_slice(prefix), Tree::open(database, prefix).map_err(failed)?);
            rest = &rest[prefix.len()..];
        }
        Ok(Trees(trees))
    }

    /// Returns the value of [`LIST_KEY`].
    pub fn list(&self) -> Vec<u8> {
        self.0.keys().flatten().copied().collect()
    }

    /// Returns the sequence number after that of the last batch that wrote the list, or 0.
    pub fn list_end(&self) -> Result<u64> {
        let written = self.root().last_write_to(LIST_KEY);
        let written = written.map_err(|error| convert(error, || "reading the list of trees".into()))?;
        Ok(written.map_or(0, |number| number + 1))
    }

    pub fn root(&self) -> &Lsm {
        &self.of(&[]).lsm
    }

    pub fn all(&self) -> impl Iterator<Item = &Lsm> {
        self.0.values().map(|tree| &tree.lsm)
    }

    /// Returns the tree of a key.
    pub fn of(&self, key: &[u8]) -> &Tree {
        prefix_of(key).and_then(|prefix| self.0.get(prefix)).unwrap_or_else(|| &self.0[&b""[..]])
    }

    pub fn get(&self, snapshot: &Snapshot, key: &[u8]) -> Result<Option<Bytes>> {
        // fjall would panic if the key is too long.
        if key.len() > ENGINE_KEY_BYTES_MAX {
            return Ok(None);
        }
        let value = snapshot.get(&self.of(key).lsm.keyspace, encode_key(key).as_ref());
        value
            .map_err(|error| convert(error, || "reading a key".into()))?
            .as_ref()
            .map(decode_value)
            .transpose()
    }

    /// Returns an iterator that does not need the snapshot, and ends after the first error.
    pub fn scan(&self, snapshot: &Snapshot, range: KeyRange, order: Order) -> Records {
        let open = |(lsm, (low, high)): (&Lsm, KeyRange)| {
            let encode = |key: Bytes| encode_key(&key).into_owned();
            lsm.range(snapshot, (low.map(encode), high.map(encode)))
        };
        let parts: Vec<_> = self.divide(clamp_bounds(range)).into_iter().map(open).collect();
        let records = parts.into_iter().flatten();
        let (mut records, mut has_failed) =
            (records.filter(|it| !it.as_ref().is_ok_and(|(key, _)| &**key == LIST_KEY)), false);
        Box::new(std::iter::from_fn(move || {
            let record = match order {
                _ if has_failed => None,
                Order::Ascending => records.next(),
                Order::Descending => records.next_back(),
            }?;
            let record = record.map_err(|error| convert(error, || "scanning".into()));
            let pair = record.and_then(|(key, value)| Ok((decode_key(&key), decode_value(&value)?)));
            has_failed = pair.is_err();
            Some(pair)
        }))
    }

    /// Divides a range among the trees, in key order.
    fn divide(&self, (mut low, high): KeyRange) -> Vec<(&Lsm, KeyRange)> {
        let first = match &low {
            Included(key) | Excluded(key) => key.slice(..prefix_of(key).map_or(key.len(), <[u8]>::len)),
            Unbounded => Bytes::new(),
        };
        let mut parts = Vec::new();
        let spaces = self.0.range(first..).filter(|(prefix, _)| !prefix.is_empty());
        // The root has the keys up to each space, and after the last one.
        let ends = spaces.flat_map(|(prefix, tree)| {
            [(self.root(), Excluded(prefix.clone())), (&tree.lsm, prefix_range(prefix).1)]
        });
        for (lsm, end) in ends.chain([(self.root(), Unbounded)]) {
            match end {
                Excluded(end) if !(low.clone(), Unbounded).contains(&end) => {}
                Excluded(end) if (Unbounded, high.clone()).contains(&end) => {
                    parts.push((lsm, (std::mem::replace(&mut low, Included(end.clone())), Excluded(end))));
                }
                _ => {
                    parts.push((lsm, (low, high)));
                    break;
                }
            }
        }
        parts.retain(|(_, range)| !is_empty_range(range));
        parts
    }
}

/// Encodes a key. fjall does not accept empty keys, so a zero byte is prepended to the empty key and to all keys that
/// start with a zero byte. The encoded keys are distinct and have the same order as the original ones: "" < 00 < 00 00
/// < 01 becomes 00 < 00 00 < 00 00 00 < 01.
pub(super) fn encode_key(key: &[u8]) -> Cow<'_, [u8]> {
    match key.first() {
        Some(first) if *first != 0 => key.into(),
        _ => [&[0], key].concat().into(),
    }
}

fn decode_key(encoded: &[u8]) -> Bytes {
    Bytes::copy_from_slice(encoded.strip_prefix(&[0]).unwrap_or(encoded))
}

fn decode_value(value: &Slice) -> Result<Bytes> {
    match value.len() {
        ..=VALUE_BYTES_MAX => Ok(Bytes::copy_from_slice(value)),
        bytes => Err(Error::Corrupt {
            engine: Kind::Fjall,
            message: format!("a value claims to have {bytes} bytes"),
        }),
    }
}
