//! Views of the sled engine, and the iterator that scans a view.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use sled::IVec;

use super::buffer::{Change, overlay};
use super::{Shared, convert, retry_read, to_bytes};
use crate::preimages::ViewId;
use crate::{KeyRange, Order, Pair, Result, View, is_empty_range};

/// Number of key-value pairs in the first chunk of a scan. It is small because the lock is held while a chunk is read,
/// and many scans need only a few pairs.
const CHUNK_PAIRS_FIRST: usize = 16;
/// Maximum number of pairs in a chunk. Each chunk is twice as large as the previous one until it reaches this limit.
/// Reading that many pairs from the cache takes about 100 us.
const CHUNK_PAIRS_MAX: usize = 256;
/// A chunk also ends once it has this many bytes for each pair that it may have. A scan of a node holds a chunk of every partition.
const PAIR_BYTES_MAX: usize = 1024;

pub(super) struct SledView {
    pub(super) shared: Arc<Shared>,
    pub(super) view_id: ViewId,
}

impl Drop for SledView {
    fn drop(&mut self) {
        self.shared.state.write().preimages.close_view(self.view_id);
    }
}

impl View for SledView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let state = self.shared.state.read();
        state.db()?;
        state.check(self.view_id)?;
        match state.preimages.get(key, self.view_id) {
            Some(value) => Ok(value.clone()),
            None => state.get(key, &self.shared.values),
        }
    }

    fn scan(&self, range: KeyRange, order: Order) -> Box<dyn Iterator<Item = Result<Pair>> + Send + '_> {
        Box::new(Scan {
            view: self,
            order,
            rest: Some(range),
            chunk: VecDeque::new(),
            chunk_pairs: CHUNK_PAIRS_FIRST,
        })
    }
}

/// An iterator that reads a range in chunks. Between two chunks, it holds neither a lock nor a position in the tree.
struct Scan<'a> {
    view: &'a SledView,
    order: Order,
    /// The part of the range that has not been read yet, or `None` if everything has been read.
    rest: Option<KeyRange>,
    chunk: VecDeque<Pair>,
    chunk_pairs: usize,
}

impl Iterator for Scan<'_> {
    type Item = Result<Pair>;

    fn next(&mut self) -> Option<Result<Pair>> {
        while self.chunk.is_empty() {
            let range = self.rest.take()?;
            let filled = retry_read(|| {
                self.chunk.clear();
                self.fill(range.clone())
            });
            if let Err(error) = filled {
                self.chunk.clear();
                return Some(Err(error));
            }
        }
        self.chunk.pop_front().map(Ok)
    }
}

impl Scan<'_> {
    /// Reads the next chunk by merging the tree with the buffer and the preimages in scan order.
    fn fill(&mut self, range: KeyRange) -> Result<()> {
        if is_empty_range(&range) {
            return Ok(());
        }
        let state = self.view.shared.state.read();
        let tree = state.db()?.range::<Bytes, _>(range.clone()).map(|pair| {
            pair.map(|(key, value)| (to_bytes(&key), value))
                .map_err(|error| convert(error, || "scanning".into()))
        });
        let past = state.preimages.range(range.clone(), self.view.view_id);
        let buffered = state.buffer.range(range.clone());
        state.check(self.view.view_id)?;
        let last = match self.order {
            Order::Ascending => self.merge(tree, overlay(past, buffered, self.order))?,
            Order::Descending => self.merge(tree.rev(), overlay(past.rev(), buffered.rev(), self.order))?,
        };
        self.chunk_pairs = (self.chunk_pairs * 2).min(CHUNK_PAIRS_MAX);
        self.rest = last.map(|last| match self.order {
            Order::Ascending => (Bound::Excluded(last), range.1),
            Order::Descending => (range.0, Bound::Excluded(last)),
        });
        Ok(())
    }

    /// Fills the chunk from both iterators. Returns the last key that was read, or `None` if the range contains no more
    /// keys.
    fn merge<'p>(
        &mut self,
        tree: impl Iterator<Item = Result<(Bytes, IVec)>>,
        changes: impl Iterator<Item = Change<'p>>,
    ) -> Result<Option<Bytes>> {
        let mut tree = tree.peekable();
        let mut changes = changes.peekable();
        let (mut keys, mut bytes) = (0, 0);
        loop {
            let from_changes = match (tree.peek(), changes.peek()) {
                (None, None) => return Ok(None),
                (None, Some(_)) => true,
                (Some(_), None) | (Some(Err(_)), _) => false,
                (Some(Ok((stored, _))), Some((changed, _))) => match self.order {
                    Order::Ascending => *changed <= stored,
                    Order::Descending => *changed >= stored,
                },
            };
            let (key, value) = if from_changes {
                let Some((key, value)) = changes.next() else { continue };
                // The tree's value is older than the buffer, or newer than this view.
                tree.next_if(|pair| pair.as_ref().is_ok_and(|(stored, _)| stored == key)).transpose()?;
                (key.clone(), value.clone())
            } else {
                let Some((key, value)) = tree.next().transpose()? else { continue };
                let value = self.view.shared.values.resolve(&key, &value)?;
                (key, Some(value))
            };
            keys += 1;
            bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            // Keys that do not exist in this view also count towards the limit, because there may be many in a row.
            if let Some(value) = value {
                self.chunk.push_back((key.clone(), value));
            }
            if keys >= self.chunk_pairs || bytes >= self.chunk_pairs * PAIR_BYTES_MAX {
                return Ok(Some(key));
            }
        }
    }
}
