//! Reads a table block by block from its start. That needs neither its index nor its metadata, and continues after a
//! corrupted block.

use std::collections::VecDeque;
use std::fs::File;
use std::ops::Bound::{Excluded, Included, Unbounded};

use fjall::Slice;

use crate::fjall::encoding::decode_key;
use crate::fjall::internals::{BlockHeader, Stored, TableFile};
use crate::fjall::version::{ListedTable, read_range};
use crate::keyspace::prefix_of;
use crate::{KeyRange, prefix_range};

/// The search for the next block moves in steps of a page, because a disk that fails loses whole pages.
const PAGE_BYTES: u64 = 4096;

pub(super) struct TableReader {
    listed: ListedTable,
    /// `None` if the metadata is corrupted.
    table: Option<TableFile>,
    /// Where the next block starts, or `None` at the end.
    offset: Option<u64>,
    entries: VecDeque<Stored>,
    /// The last key of the last intact block.
    last_key: Option<Slice>,
    /// The prefix of any key so far.
    prefix: Option<Vec<u8>>,
    holes: Vec<Hole>,
}

/// Consecutive corrupted blocks.
pub(super) struct Hole {
    /// The keys on either side, or `None` if they are unknown. The hole may also have newer entries for the second one.
    after: Option<Slice>,
    until: Option<Slice>,
}

impl Hole {
    fn contains(&self, key: &Slice) -> bool {
        self.after.as_ref().is_none_or(|after| after < key)
            && self.until.as_ref().is_none_or(|until| key <= until)
    }

    /// Returns the keys that the hole may contain. `keyspace` is the prefix of its tree, if that holds one known keyspace.
    pub fn keys(&self, keyspace: Option<&[u8]>) -> KeyRange {
        let (low, high) = keyspace.map_or((Unbounded, Unbounded), prefix_range);
        let record = |key: &Option<Slice>| {
            key.as_ref()
                .filter(|key| key.starts_with(keyspace.unwrap_or_default()))
                .map(|key| decode_key(key))
        };
        (record(&self.after).map_or(low, Excluded), record(&self.until).map_or(high, Included))
    }
}

/// What is at an offset of a table.
enum Block {
    Entries(Vec<Stored>),
    Corrupted,
    /// The index follows the last block with entries.
    End,
}

impl TableReader {
    pub fn open(listed: ListedTable) -> TableReader {
        let table = TableFile::open(&listed).ok();
        let entries = VecDeque::new();
        TableReader {
            listed,
            table,
            offset: Some(0),
            entries,
            last_key: None,
            prefix: None,
            holes: Vec::new(),
        }
    }

    pub fn highest_sequence_number(&self) -> Option<u64> {
        self.table.as_ref().map(|table| table.highest().1)
    }

    pub fn prefix(&self) -> Option<Vec<u8>> {
        self.prefix.clone()
    }

    /// Returns the holes up to the entry that [`TableReader::peek`] has returned.
    pub fn holes(&self) -> &[Hole] {
        &self.holes
    }

    pub fn has_holes(&self) -> bool {
        !self.holes.is_empty()
    }

    /// Returns whether a hole may have an entry for a key that is newer than this sequence number.
    pub fn may_hide(&self, key: &Slice, sequence_number: u64) -> bool {
        // The table's filter rules out most keys, so that their lookup succeeds.
        let is_possible = |table: &TableFile| table.highest().1 > sequence_number && table.get(key).is_err();
        self.holes.iter().any(|hole| hole.contains(key)) && self.table.as_ref().is_none_or(is_possible)
    }

    pub fn take(&mut self) -> Option<Stored> {
        self.entries.pop_front()
    }

    /// Returns the next intact entry.
    pub fn peek(&mut self) -> Option<&Stored> {
        let mut has_skipped = false;
        while self.entries.is_empty() && self.offset.is_some() {
            match self.read_block() {
                Block::Entries(entries) => self.entries = entries.into(),
                Block::Corrupted => has_skipped = true,
                Block::End => self.offset = None,
            }
            for entry in &mut self.entries {
                entry.sequence_number += self.listed.base;
            }
            self.prefix = self
                .prefix
                .take()
                .or_else(|| self.entries.iter().find_map(|it| prefix_of(&it.key)).map(Vec::from));
        }
        if has_skipped {
            let next = self.entries.front().map(|entry| entry.key.clone());
            let until = next.or_else(|| self.table.as_ref().map(|table| table.highest().0));
            // Nothing is lost if the corrupted block was the index.
            if until.is_none() || until != self.last_key {
                self.holes.push(Hole { after: self.last_key.clone(), until });
            }
        }
        if let Some(last) = self.entries.back() {
            self.last_key = Some(last.key.clone());
        }
        self.entries.front()
    }

    /// Reads the block at the offset, and advances that.
    fn read_block(&mut self) -> Block {
        // There can be more tables than files that a process may keep open.
        let (Some(offset), Ok(file)) = (self.offset.take(), File::open(&self.listed.path)) else {
            return Block::Corrupted;
        };
        let header = read_range(&file, offset..offset + BlockHeader::BYTES as u64).ok();
        let Some(header) = header.and_then(|bytes| BlockHeader::decode(&bytes)) else {
            self.offset = find_block(&file, offset + 1);
            return Block::Corrupted;
        };
        if !header.has_entries() {
            return Block::End;
        }
        let end = *self.offset.insert(offset + header.block_bytes());
        let is_compressed = self.table.as_ref().map(TableFile::is_compressed);
        let entries =
            read_range(&file, offset..end).ok().and_then(|block| header.entries(&block, is_compressed));
        entries.map_or(Block::Corrupted, Block::Entries)
    }
}

/// Returns the offset of the next intact header.
fn find_block(file: &File, from: u64) -> Option<u64> {
    let end = file.metadata().ok()?.len();
    (from..end).step_by(PAGE_BYTES as usize).find_map(|start| {
        let bytes = read_range(file, start..end.min(start + PAGE_BYTES + BlockHeader::BYTES as u64)).ok()?;
        let at = (0..bytes.len()).find(|at| BlockHeader::decode(&bytes[*at..]).is_some())?;
        Some(start + at as u64)
    })
}
