//! All calls to what fjall and lsm-tree hide from their documentation. No other file may make such calls, which
//! `tests/library/tidy.rs` enforces.
//!
//! Hidden items can change in any release, so both crates are pinned. `internals/tests.rs` has a test for each assumption
//! about them. Before an update, also compare the file formats in [`super::journal`] and [`super::version`].

use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

use fjall::compaction::Leveled;
use fjall::compaction::filter::ItemAccessor;
use fjall::{AbstractTree as _, Database, Keyspace, Slice, Snapshot};
use lsm_tree::blob_tree::FragmentationMap;
use lsm_tree::coding::Decode as _;
use lsm_tree::compaction::{CompactionStrategy, PullDown};
use lsm_tree::table::block::decoder::ParsedItem as _;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::table::{Block, DataBlock};
use lsm_tree::{
    Cache, Checksum, CompressionType, DescriptorTable, Guard as _, InternalValue, Table, ValueType,
};

use super::merge_plan::{BlobFile, Files, LAST, Merge};
use super::version::{Archive, ListedTable, in_file, invalid};

/// Returns the sequence number of the next batch. Flushes and merges use up numbers, too.
pub(super) fn next_sequence_number(database: &Database) -> u64 {
    database.seqno()
}

pub(super) fn skip_sequence_numbers(database: &Database, count: u64) {
    database.supervisor.seqno.fetch_max(database.seqno() + count);
}

/// Returns the sequence number below which a snapshot sees all batches.
pub(super) fn sequence_number_of(snapshot: &Snapshot) -> u64 {
    snapshot.seqno()
}

/// Returns whether fjall's own thread is in a merge, even one that finds nothing to do.
pub(super) fn is_worker_merging(database: &Database) -> bool {
    database.active_compactions() > 0
}

/// Returns the size of the block cache and of the memtables that are not flushed yet.
pub(super) fn memory_bytes(database: &Database) -> u64 {
    database.cache_size() + database.write_buffer_size()
}

/// Returns whether reading the value of an item would read a blob file.
pub(super) fn is_in_blob_file(item: &ItemAccessor<'_>) -> bool {
    item.is_indirection()
}

/// Where a large value is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlobAddress {
    pub file: u64,
    pub offset: u64,
    /// The size of the value in the file, and after decompression.
    pub stored_bytes: u64,
    pub bytes: u64,
}

impl BlobAddress {
    /// Returns the address that an entry of a table has in place of its value. lsm-tree keeps the fields private. They
    /// are encoded like the integers of protobuf.
    fn of(entry: &InternalValue) -> Option<BlobAddress> {
        if entry.key.value_type != ValueType::Indirection {
            return None;
        }
        let mut rest = &entry.value[..];
        let mut next = || prost::encoding::decode_varint(&mut rest).ok();
        Some(BlobAddress { offset: next()?, file: next()?, stored_bytes: next()?, bytes: next()? })
    }
}

/// A keyspace, with access to its log-structured merge tree.
///
/// A *watermark* is a sequence number that no open snapshot is below. Whatever was replaced before it may be deleted.
#[derive(Clone)]
pub(super) struct Lsm {
    pub keyspace: Keyspace,
}

impl Lsm {
    /// Returns the size of the memtable that takes the writes.
    pub fn memtable_bytes(&self) -> u64 {
        self.keyspace.tree.active_memtable().size()
    }

    pub fn memtable_entries(&self) -> usize {
        self.keyspace.tree.active_memtable().len()
    }

    /// Starts a new memtable, unless the current one is empty. fjall's thread flushes the old one.
    pub fn seal(&self) -> fjall::Result<()> {
        self.keyspace.rotate_memtable().map(drop)
    }

    pub fn sealed_memtables(&self) -> usize {
        self.keyspace.sealed_memtable_count()
    }

    /// Returns the highest sequence number in the tables.
    pub fn flushed_until(&self) -> Option<u64> {
        self.keyspace.tree.get_highest_persisted_seqno()
    }

    /// Returns how many tables of level 0 a read may have to look into.
    pub fn level0_runs(&self) -> usize {
        self.keyspace.tree.l0_run_count()
    }

    pub fn table_count(&self) -> usize {
        self.keyspace.table_count()
    }

    /// Returns the sequence number of the last write to a key. Merges keep it.
    pub fn last_write_to(&self, key: &[u8]) -> fjall::Result<Option<u64>> {
        Ok(self.keyspace.tree.get_internal_entry(key, u64::MAX)?.map(|entry| entry.key.seqno))
    }

    /// Returns the pairs that a snapshot sees. Unlike fjall's own iterators, this one does not keep the snapshot open. It
    /// holds only the files and memtables that it reads.
    pub fn range(
        &self,
        snapshot: &Snapshot,
        range: (Bound<Vec<u8>>, Bound<Vec<u8>>),
    ) -> impl DoubleEndedIterator<Item = fjall::Result<(Slice, Slice)>> + Send + use<> {
        self.keyspace.tree.range(range, snapshot.seqno(), None).map(|pair| Ok(pair.into_inner()?))
    }

    pub fn files(&self) -> Files {
        let version = self.keyspace.tree.current_version();
        let mut files = Files {
            table_count: version.table_count(),
            level0_tables: version.l0().table_count(),
            blobs: version.blob_files.on_disk_size(),
            garbage: version.gc_stats().stale_bytes(),
            ..Files::default()
        };
        for (number, level) in version.iter_levels().enumerate() {
            let tables = level.iter().flat_map(|run| run.iter());
            let entries: u64 = tables.map(|table| table.metadata.item_count).sum();
            files.levels[number] = level.size();
            files.entries += entries;
            if number < LAST {
                files.upper_entries += entries;
            }
        }
        files
    }

    /// Returns the blob files with known garbage.
    pub fn blob_files_with_garbage(&self) -> fjall::Result<Vec<BlobFile>> {
        let version = self.keyspace.tree.current_version();
        let mut files = Vec::new();
        for file in version.blob_files.iter() {
            let Some(statistics) = version.gc_stats().get(&file.id()) else { continue };
            // Only the sum of a map is public.
            let mut alone = FragmentationMap::default();
            alone.insert(file.id(), *statistics);
            let bytes = std::fs::metadata(file.path())?.len();
            files.push(BlobFile { id: file.id(), bytes, garbage: alone.stale_bytes() });
        }
        Ok(files)
    }

    /// Passes the keys whose values are in these blob files to `visit`, with the sizes of the values. Reads all tables.
    pub fn keys_in_blob_files(
        &self,
        ids: &BTreeSet<u64>,
        mut visit: impl FnMut(&[u8], u64),
    ) -> fjall::Result<()> {
        for table in self.keyspace.tree.current_version().iter_tables() {
            for entry in table.scan()? {
                let entry = entry?;
                if let Some(address) = BlobAddress::of(&entry).filter(|address| ids.contains(&address.file)) {
                    visit(&entry.key.user_key, address.bytes);
                }
            }
        }
        Ok(())
    }

    /// Runs a merge on this thread. Returns whether the tree has changed. A flush that ends meanwhile also counts.
    pub fn merge(&self, merge: Merge, watermark: u64) -> fjall::Result<bool> {
        // The trait of strategies names private types, so we can only configure those that exist.
        let strategy: Arc<dyn CompactionStrategy> = match merge {
            Merge::Leveled { level0_tables, table_bytes, growth } => Arc::new(
                Leveled::default()
                    .with_l0_threshold(level0_tables)
                    .with_table_target_size(table_bytes)
                    .with_level_ratio_policy(vec![growth]),
            ),
            Merge::Levels { from, into } => Arc::new(PullDown(from as u8, into as u8)),
        };
        let tree = &self.keyspace.tree;
        let before = tree.current_version().id();
        tree.compact(strategy, watermark)?;
        Ok(tree.current_version().id() != before)
    }

    /// Writes sorted pairs to a new table, and moves it to the last level. They must follow all keys in the tree.
    /// `Keyspace::start_ingestion` would block the writers of all trees during its fsyncs.
    pub fn ingest<K: Into<Slice>, V: Into<Slice>>(
        &self,
        pairs: impl Iterator<Item = (K, V)>,
        watermark: u64,
    ) -> fjall::Result<()> {
        let tree = &self.keyspace.tree;
        let mut ingestion = tree.ingestion()?;
        for (key, value) in pairs {
            ingestion.write(key, value)?;
        }
        ingestion.finish()?;
        Ok(tree.compact(Arc::new(Leveled::default()), watermark)?)
    }

    /// Removes all tables from a deleted keyspace. Otherwise, fjall would keep them open, and their space in use.
    pub fn drop_tables(&self) -> fjall::Result<()> {
        Ok(self.keyspace.tree.drop_range::<&[u8], _>(..)?)
    }

    /// Frees the files and memtables that were replaced before `watermark`. fjall would wait for the next seal.
    pub fn release(&self, watermark: u64) -> fjall::Result<()> {
        let tree = &self.keyspace.tree;
        if tree.version_free_list_len() == 0 {
            return Ok(());
        }
        let mut versions = tree.get_version_history_lock();
        // Deleting files takes time, so keep them until readers and writers have the lock again.
        let oldest = versions.get_version_for_snapshot(0);
        let released = versions.maintenance(self.keyspace.path(), watermark);
        drop((versions, oldest));
        Ok(released?)
    }
}

/// An entry of a table.
#[derive(Debug, Clone)]
pub(super) struct Stored {
    pub key: Slice,
    pub sequence_number: u64,
    pub value: StoredValue,
}

#[derive(Debug, Clone)]
pub(super) enum StoredValue {
    Inline(Slice),
    Blob(BlobAddress),
    Tombstone,
}

impl From<InternalValue> for Stored {
    fn from(entry: InternalValue) -> Stored {
        let value = match BlobAddress::of(&entry) {
            Some(address) => StoredValue::Blob(address),
            None if entry.key.is_tombstone() => StoredValue::Tombstone,
            None => StoredValue::Inline(entry.value),
        };
        Stored { key: entry.key.user_key, sequence_number: entry.key.seqno, value }
    }
}

/// Returns the id and the name of a keyspace, if this entry of fjall's catalog names one. A deleted keyspace has no name.
pub(super) fn keyspace_in_catalog(entry: &Stored) -> Option<(u64, Option<String>)> {
    let id = u64::from_be_bytes(entry.key.strip_prefix(b"n")?.try_into().ok()?);
    match &entry.value {
        StoredValue::Inline(name) => Some((id, Some(String::from_utf8_lossy(name).into_owned()))),
        StoredValue::Blob(_) | StoredValue::Tombstone => Some((id, None)),
    }
}

/// A table that is read without its database. It keeps no file open, and never changes or deletes one.
pub(super) struct TableFile(Table);

impl TableFile {
    /// Reads what fjall reads of a table when it starts.
    pub fn open(table: &ListedTable) -> io::Result<TableFile> {
        Archive::open(&table.path)?;
        // fjall keeps the filters and indexes of the first two levels in memory.
        let is_pinned = table.level < 2;
        let cache = Arc::new(Cache::with_capacity_bytes(0));
        let files = Arc::new(DescriptorTable::new(0));
        let (path, unused) = (table.path.clone(), Checksum::from_raw(0));
        let opened = Table::recover(path, unused, table.base, 0, cache, Some(files), is_pinned, is_pinned);
        opened.map(TableFile).map_err(to_io_error)
    }

    /// Returns the highest key, and the highest sequence number.
    pub fn highest(&self) -> (Slice, u64) {
        (self.0.metadata.key_range.max().clone(), self.0.get_highest_seqno())
    }

    pub fn is_compressed(&self) -> bool {
        self.0.metadata.data_block_compression != CompressionType::None
    }

    pub fn get(&self, key: &[u8]) -> io::Result<Option<Stored>> {
        let found = self.0.get(key, u64::MAX, standard_bloom::Builder::get_hash(key));
        Ok(found.map_err(to_io_error).map_err(in_file(&self.0.path))?.map(Stored::from))
    }

    pub fn entries(&self) -> io::Result<Vec<Stored>> {
        let entries: Result<_, _> = self.0.iter().map(|entry| entry.map(Stored::from)).collect();
        entries.map_err(to_io_error).map_err(in_file(&self.0.path))
    }
}

fn to_io_error(error: lsm_tree::Error) -> io::Error {
    match error {
        lsm_tree::Error::Io(error) => error,
        other => invalid(other.to_string()),
    }
}

/// Returns whether `bytes` start with an intact block that is not compressed.
pub(super) fn is_intact_block(bytes: &[u8]) -> bool {
    Block::from_reader(&mut &*bytes, CompressionType::None).is_ok()
}

/// The intact header of a block of a table. A table starts with its blocks of entries, in key order.
pub(super) struct BlockHeader(Header);

impl BlockHeader {
    pub const BYTES: usize = Header::serialized_len();

    pub fn decode(mut bytes: &[u8]) -> Option<BlockHeader> {
        // This test is much faster than decoding, which matters in the search for the next block.
        bytes
            .starts_with(&lsm_tree::file::MAGIC_BYTES)
            .then(|| Header::decode_from(&mut bytes).ok())?
            .map(BlockHeader)
    }

    /// Returns the size of the block, including the header.
    pub fn block_bytes(&self) -> u64 {
        BlockHeader::BYTES as u64 + u64::from(self.0.data_length)
    }

    /// Returns false for an index, a filter or metadata.
    pub fn has_entries(&self) -> bool {
        self.0.block_type == BlockType::Data
    }

    /// Decodes the whole block, unless it is corrupted. `is_compressed` comes from the table's metadata, which may be lost.
    /// The sizes then tell, unless compression has left the size unchanged by chance.
    pub fn entries(&self, block: &[u8], is_compressed: Option<bool>) -> Option<Vec<Stored>> {
        let compression = match is_compressed.unwrap_or(self.0.data_length != self.0.uncompressed_length) {
            true => CompressionType::Lz4,
            false => CompressionType::None,
        };
        let block = Block::from_reader(&mut &*block, compression).ok()?;
        let block = DataBlock::new(block);
        Some(block.iter().map(|item| item.materialize(block.as_slice()).into()).collect())
    }
}

#[cfg(test)]
mod tests;
