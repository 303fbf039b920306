//! The trees of the database: one for each loaded keyspace, and a root for all other keys. fjall's type for a tree is `Keyspace`.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::RangeBounds as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use fjall::compaction::Leveled;
use fjall::{Database, KeyspaceCreateOptions, KvSeparationOptions, Readable as _, Snapshot};
use parking_lot::Mutex;

use super::convert;
use super::encoding::{decode_key, decode_shared_value, decode_value, encode_key};
use super::gaps::Gaps;
use super::internals::Lsm;
use super::merge_plan::{BLOB_GARBAGE_TENTHS, BLOB_STEPS};
use crate::keyspace::prefix_of;
use crate::{
    ENGINE_KEY_BYTES_MAX, Entry, Error, KeyRange, Kind, Order, Pair, Result, clamp_bounds, is_empty_range,
    prefix_range,
};

/// The id of the root, which is the first keyspace that is created.
pub(super) const ROOT_ID: u64 = 1;

/// The root's key for the list of trees. [`encode_key`] never returns it.
pub(super) const LIST_KEY: &[u8] = &[0, 1];

/// Keys before and after all records of a keyspace. fjall only merges tables within the key range of the next level.
pub(super) const EDGE_KEYS: [&[u8]; 2] = [&[0], &[0xFF]];

/// Values of this size are stored in blob files, so that merges need not copy them.
const BLOB_BYTES_MIN: u32 = 1024;
const BLOB_FILE_BYTES: u64 = 4 << 20;

pub(super) type Entries = Box<dyn Iterator<Item = Result<Entry>> + Send>;

pub(super) struct Tree {
    pub lsm: Lsm,
    /// Whether the tree waits for further pieces of a replica.
    pub is_loading: AtomicBool,
    /// Each long view of the tree has a clone.
    pub long_views: Arc<()>,
    /// The garbage in blob files before the last attempt to remove it.
    pub tried_garbage: AtomicU64,
    /// The corruption that a merge has found. The tree is not merged again, because that would fail in the same way.
    pub merge_failure: OnceLock<String>,
    pub gaps: Mutex<Gaps>,
    /// Held by the scan that is adding a gap.
    pub claiming: Mutex<()>,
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
            merge_failure: OnceLock::new(),
            gaps: Mutex::default(),
            claiming: Mutex::default(),
        }))
    }

    pub fn can_be_merged(&self) -> bool {
        !self.is_loading.load(Relaxed) && self.merge_failure.get().is_none()
    }

    /// Returns the records and the deleted keys in a range. The iterator does not need the snapshot.
    pub fn entries(&self, snapshot: &Snapshot, range: KeyRange, order: Order) -> Entries {
        let (low, high) = clamp_bounds(range);
        if is_empty_range(&(low.clone(), high.clone())) {
            return Box::new(std::iter::empty());
        }
        let encode = |key: Bytes| encode_key(&key).into_owned();
        let stored = self.lsm.range(snapshot, (low.map(encode), high.map(encode)));
        let stored = stored.filter(|pair| !pair.as_ref().is_ok_and(|(key, _)| &**key == LIST_KEY));
        let entries = stored.map(|pair| {
            let (key, value) = pair.map_err(|error| convert(error, || "scanning".into()))?;
            Ok((decode_key(&key), decode_shared_value(value)?))
        });
        match order {
            Order::Ascending => Box::new(entries),
            Order::Descending => Box::new(entries.rev()),
        }
    }
}

pub(super) fn name(prefix: &[u8]) -> String {
    prefix.iter().fold("records".into(), |name, byte| format!("{name}-{byte:02x}"))
}

/// Returns the prefixes in the stored value of [`LIST_KEY`]. An empty list is stored as a zero byte, which is no prefix.
pub(super) fn listed_prefixes(mut list: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || list.split_off(..prefix_of(list)?.len()))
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
        let mut trees = BTreeMap::from([(Bytes::new(), root)]);
        for prefix in listed_prefixes(list.as_deref().unwrap_or_default()) {
            if !database.keyspace_exists(&name(prefix)) {
                let message = format!("the files of the keyspace {} are missing", name(prefix));
                return Err(Error::Corrupt { engine: Kind::Fjall, message });
            }
            trees.insert(Bytes::copy_from_slice(prefix), Tree::open(database, prefix).map_err(failed)?);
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
    pub fn of(&self, key: &[u8]) -> &Arc<Tree> {
        prefix_of(key).and_then(|prefix| self.0.get(prefix)).unwrap_or_else(|| &self.0[&b""[..]])
    }

    pub fn get(&self, snapshot: &Snapshot, key: &[u8]) -> Result<Option<Bytes>> {
        // fjall would panic if the key is too long.
        if key.len() > ENGINE_KEY_BYTES_MAX {
            return Ok(None);
        }
        let value = snapshot.get(&self.of(key).lsm.keyspace, encode_key(key).as_ref());
        let value = value.map_err(|error| convert(error, || "reading a key".into()))?;
        value.map_or(Ok(None), |value| decode_value(&value))
    }

    /// Returns the size of a stored value, without reading a blob file.
    pub fn value_bytes(&self, snapshot: &Snapshot, key: &[u8]) -> Result<usize> {
        if key.len() > ENGINE_KEY_BYTES_MAX {
            return Ok(0);
        }
        let bytes = snapshot.size_of(&self.of(key).lsm.keyspace, encode_key(key).as_ref());
        Ok(bytes.map_err(|error| convert(error, || "reading a key".into()))?.unwrap_or(0) as usize)
    }

    /// Returns an iterator that does not need the snapshot. It steps over all deleted keys, so use it to read a range once.
    pub fn scan(
        &self,
        snapshot: &Snapshot,
        range: KeyRange,
    ) -> impl Iterator<Item = Result<Pair>> + Send + use<> {
        let open = |(tree, range): (&Arc<Tree>, KeyRange)| tree.entries(snapshot, range, Order::Ascending);
        let parts: Vec<Entries> = self.divide(range).into_iter().map(open).collect();
        records_of(until_error(parts.into_iter().flatten()))
    }

    /// Divides a range among the trees, in key order.
    pub fn divide(&self, range: KeyRange) -> Vec<(&Arc<Tree>, KeyRange)> {
        let (mut low, high) = clamp_bounds(range);
        let first = match &low {
            Included(key) | Excluded(key) => key.slice(..prefix_of(key).map_or(key.len(), <[u8]>::len)),
            Unbounded => Bytes::new(),
        };
        let mut parts = Vec::new();
        let keyspaces = self.0.range(first..).filter(|(prefix, _)| !prefix.is_empty());
        // The root has the keys up to each keyspace, and after the last one.
        let ends = keyspaces.flat_map(|(prefix, tree)| {
            [(self.of(&[]), Excluded(prefix.clone())), (tree, prefix_range(prefix).1)]
        });
        for (tree, end) in ends.chain([(self.of(&[]), Unbounded)]) {
            match end {
                Excluded(end) if !(low.clone(), Unbounded).contains(&end) => {}
                Excluded(end) if (Unbounded, high.clone()).contains(&end) => {
                    parts.push((tree, (std::mem::replace(&mut low, Included(end.clone())), Excluded(end))));
                }
                _ => {
                    parts.push((tree, (low, high)));
                    break;
                }
            }
        }
        parts.retain(|(_, range)| !is_empty_range(range));
        parts
    }
}

/// Ends an iterator after its first error. fjall would continue with the other tables, and return outdated values.
pub(super) fn until_error<T>(items: impl Iterator<Item = Result<T>>) -> impl Iterator<Item = Result<T>> {
    let mut items = Some(items);
    std::iter::from_fn(move || {
        let item = items.as_mut()?.next()?;
        items.take_if(|_| item.is_err());
        Some(item)
    })
}

/// Leaves out the deleted keys.
pub(super) fn records_of(entries: impl Iterator<Item = Result<Entry>>) -> impl Iterator<Item = Result<Pair>> {
    entries.filter_map(|entry| entry.map(|(key, value)| Some((key, value?))).transpose())
}
