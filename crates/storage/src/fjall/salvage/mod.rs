//! Reads a database without fjall, which would refuse all of it for one bad byte. Nothing is written.
//!
//! Each tree is merged from its [journal entries](journals) and its [tables](table). A corrupted block costs the keys in it.
//! If an older table has one of these keys, that value is reported as outdated.

mod journals;
mod table;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fs::File;
use std::path::{Path, PathBuf};

use fjall::Slice;
use xxhash_rust::xxh3::Xxh3;

use super::check::{CATALOG_ID, keyspace_dirs, numbered_files};
use super::encoding::{DELETED, VALUE_BYTES_MAX, decode_key, decode_value};
use super::internals::{BlobAddress, Stored, StoredValue};
use super::io_error;
use super::trees::{EDGE_KEYS, LIST_KEY, ROOT_ID};
use super::version::{ListedTable, Version, read_range};
use crate::Result;
use crate::keyspace::prefix_of;
use crate::salvage::{Loss, Sink};
use table::TableReader;

/// A blob starts with "BLOB", its checksum, a sequence number and three sizes. Its key and its compressed value follow.
const BLOB_HEADER_BYTES: usize = 4 + 16 + 8 + 2 + 4 + 4;

pub(crate) fn read(dir: &Path, sink: &mut Sink<'_>) -> Result<()> {
    let failed = |error| io_error(format!("reading {}", dir.display()), error);
    let mut trees = BTreeMap::new();
    for (id, path) in keyspace_dirs(dir).map_err(failed)?.into_iter().filter(|(id, _)| *id != CATALOG_ID) {
        trees.insert(id, TreeReader::open(&path, sink).map_err(failed)?);
    }
    let flushed = trees.iter().map(|(id, tree)| (*id, tree.flushed_until())).collect();
    let mut journaled = journals::read(dir, &flushed, sink).map_err(failed)?;
    for (id, tree) in trees {
        let own_keys: &[&[u8]] = if id == ROOT_ID { &[LIST_KEY] } else { &EDGE_KEYS };
        tree.read(journaled.remove(&id).unwrap_or_default(), own_keys, sink)?;
    }
    Ok(())
}

struct TreeReader {
    dir: PathBuf,
    tables: Vec<TableReader>,
    /// Whether the tables are sorted from new to old. They are not if their list is lost.
    is_sorted: bool,
}

/// The next entry of a table. The first in this order is the newest one of the lowest key.
type Head = Reverse<(Slice, Reverse<u64>, usize)>;

impl TreeReader {
    fn open(dir: &Path, sink: &mut Sink<'_>) -> std::io::Result<TreeReader> {
        let (tables, is_sorted) = match Version::read(dir) {
            Ok(version) => (version.tables, true),
            Err(error) => {
                // The directory may also have tables that were replaced. Usually, they only repeat what the others have.
                sink.lose(Loss::Unknown(error.to_string()));
                // Only the first tables of a tree have a base, and those are older than all others anyway.
                let found = numbered_files(&dir.join("tables"))?.into_values();
                (found.map(|path| ListedTable { path, level: usize::MAX, base: 0 }).collect(), false)
            }
        };
        Ok(TreeReader {
            dir: dir.into(),
            tables: tables.into_iter().map(TableReader::open).collect(),
            is_sorted,
        })
    }

    /// Returns the sequence number below which the tables have all writes.
    fn flushed_until(&self) -> u64 {
        self.tables
            .iter()
            .filter_map(TableReader::highest_sequence_number)
            .max()
            .map_or(0, |number| number + 1)
    }

    /// `journaled` has the writes that are newer than the tables. `own_keys` are no records.
    fn read(mut self, journaled: journals::Writes, own_keys: &[&[u8]], sink: &mut Sink<'_>) -> Result<()> {
        let mut heads: BinaryHeap<Head> = (0..self.tables.len()).filter_map(|at| self.head(at)).collect();
        // The tables in which a block was corrupted so far.
        let mut damaged: Vec<usize> =
            (0..self.tables.len()).filter(|at| self.tables[*at].has_holes()).collect();
        while let Some(Reverse((key, Reverse(newest), first))) = heads.peek().cloned() {
            // The newest write can be in two tables if one of them was replaced. Only one may still have its blob.
            let mut values = Vec::new();
            while let Some(Reverse((_, Reverse(number), at))) =
                heads.peek().filter(|head| head.0.0 == key).cloned()
            {
                heads.pop();
                values.extend(self.tables[at].take().filter(|_| number == newest).map(|entry| entry.value));
                heads.extend(self.head(at));
                if self.tables[at].has_holes() && !damaged.contains(&at) {
                    damaged.push(at);
                }
            }
            if journaled.contains_key(&*key) || own_keys.contains(&&*key) {
                continue;
            }
            let may_be_newer = |at: &&usize| **at <= first || !self.is_sorted;
            let is_outdated =
                damaged.iter().filter(may_be_newer).any(|at| self.tables[*at].may_hide(&key, newest));
            match values.iter().find_map(|value| self.resolve(&key, value)) {
                Some(stored) => emit(&key, &stored, is_outdated, sink)?,
                None => sink.lose(Loss::Value(decode_key(&key))),
            }
        }
        for (key, stored) in journaled.iter().filter(|(key, _)| !own_keys.contains(&&key[..])) {
            emit(key, stored, false, sink)?;
        }
        let keyspace = self.prefix(&journaled).filter(|_| own_keys == EDGE_KEYS);
        for hole in self.tables.iter().flat_map(TableReader::holes) {
            sink.lose(Loss::Range(hole.keys(keyspace.as_deref())));
        }
        Ok(())
    }

    fn head(&mut self, at: usize) -> Option<Head> {
        let Stored { key, sequence_number, .. } = self.tables[at].peek()?;
        Some(Reverse((key.clone(), Reverse(*sequence_number), at)))
    }

    /// Returns the prefix of the tree's keyspace, if any of its keys could be read.
    fn prefix(&self, journaled: &journals::Writes) -> Option<Vec<u8>> {
        let in_journal = journaled.keys().find_map(|key| prefix_of(key)).map(<[u8]>::to_vec);
        in_journal.or_else(|| self.tables.iter().find_map(TableReader::prefix))
    }

    /// Returns a value as it is encoded, or `None` if its blob is corrupted.
    fn resolve(&self, key: &[u8], value: &StoredValue) -> Option<Vec<u8>> {
        match value {
            StoredValue::Inline(value) => Some(value.to_vec()),
            StoredValue::Tombstone => Some(DELETED.to_vec()),
            StoredValue::Blob(address) => self.read_blob(key, address),
        }
    }

    /// Uses only the table's copy of the sizes, because those in the header have no checksum.
    fn read_blob(&self, key: &[u8], address: &BlobAddress) -> Option<Vec<u8>> {
        let file = File::open(self.dir.join("blobs").join(address.file.to_string())).ok()?;
        let value_at = BLOB_HEADER_BYTES + key.len();
        let blob = read_range(&file, address.offset..address.offset + value_at as u64 + address.stored_bytes)
            .ok()?;
        let mut checksum = Xxh3::new();
        checksum.update(key);
        checksum.update(&blob[value_at..]);
        if blob[4..20] != checksum.digest128().to_le_bytes() {
            return None;
        }
        lz4_flex::block::decompress(&blob[value_at..], (address.bytes as usize).min(VALUE_BYTES_MAX)).ok()
    }
}

/// Passes an encoded pair on, unless the key is deleted.
fn emit(key: &[u8], stored: &[u8], is_outdated: bool, sink: &mut Sink<'_>) -> Result<()> {
    let key = decode_key(key);
    match decode_value(stored) {
        // If a later put is lost, the key is in a lost range.
        Ok(None) => {}
        Ok(Some(value)) => {
            if is_outdated {
                sink.lose(Loss::Outdated(key.clone()));
            }
            sink.put(key, value)?;
        }
        Err(_) => sink.lose(Loss::Value(key)),
    }
    Ok(())
}
