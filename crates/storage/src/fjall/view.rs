//! Views of the engine. They hold no handle of the database, so it can be closed while they are open.

use std::iter::Peekable;
use std::ops::{Bound, RangeBounds as _};
use std::sync::Arc;

use bytes::Bytes;
use fjall::Snapshot;
use parking_lot::Mutex;

use super::Handle;
use super::scan::TreeScan;
use super::trees::{records_of, until_error};
use crate::{Entry, Error, KeyRange, Order, Pair, Result, View, prefix_range};

type Records = Box<dyn Iterator<Item = Result<Pair>> + Send>;

pub(super) struct ShortView {
    pub handle: Handle,
    pub snapshot: Arc<Snapshot>,
}

impl View for ShortView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.handle.get()?.trees().get(&self.snapshot, key)
    }

    fn scan(&self, range: KeyRange, order: Order) -> Box<dyn Iterator<Item = Result<Pair>> + Send + '_> {
        Box::new(records_of(self.entries(range, order)))
    }

    fn entries(&self, range: KeyRange, order: Order) -> Box<dyn Iterator<Item = Result<Entry>> + Send + '_> {
        let trees = match self.handle.get() {
            Ok(db) => db.trees(),
            Err(error) => return Box::new(std::iter::once(Err(error))),
        };
        let open = |(tree, range)| TreeScan::new(&self.handle, tree, &self.snapshot, range, order);
        let mut parts: Vec<TreeScan<'_>> = trees.divide(range).into_iter().map(open).collect();
        if order == Order::Descending {
            parts.reverse();
        }
        Box::new(until_error(parts.into_iter().flatten()))
    }
}

/// A view that can stay open for minutes. A snapshot would keep all later memtables in memory, so this is one iterator, which
/// keeps only the files and memtables that it reads.
pub(super) struct LongView {
    handle: Handle,
    cursor: Mutex<Cursor>,
    /// Shows that merging the tree would free nothing.
    _reader: Arc<()>,
}

struct Cursor {
    records: Peekable<Records>,
    /// The last key that was read or skipped.
    passed: Option<Bytes>,
    /// The iterator ends after an error, which must not look like the end of the records.
    has_failed: bool,
}

impl LongView {
    pub(super) fn open(handle: Handle, prefix: &[u8]) -> Result<LongView> {
        let db = handle.get()?;
        let (snapshot, trees) = (db.snapshots.current(), db.trees());
        let records: Records = Box::new(trees.scan(&snapshot, prefix_range(prefix)));
        let records = records.peekable();
        let _reader = trees.of(prefix).long_views.clone();
        Ok(LongView {
            handle,
            cursor: Mutex::new(Cursor { records, passed: None, has_failed: false }),
            _reader,
        })
    }
}

impl View for LongView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let key = Bound::Included(Bytes::copy_from_slice(key));
        let found = self.scan((key.clone(), key), Order::Ascending).next().transpose()?;
        Ok(found.map(|(_, value)| value))
    }

    fn scan(
        &self,
        (low, high): KeyRange,
        order: Order,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + Send + '_> {
        let (from, upto) = ((low, Bound::Unbounded), (Bound::Unbounded, high));
        let cursor = self.cursor.lock();
        let is_backward = order == Order::Descending
            || cursor.has_failed
            || cursor.passed.as_ref().is_some_and(|key| from.contains(key));
        let misuse =
            is_backward.then(|| Error::Refused("fjall: a long view can only be read forward".into()));
        if let Some(error) = self.handle.get().err().or(misuse) {
            return Box::new(std::iter::once(Err(error)));
        }
        Box::new(std::iter::from_fn(move || {
            let mut cursor = self.cursor.lock();
            loop {
                let record = cursor
                    .records
                    .next_if(|it| it.as_ref().ok().is_none_or(|(key, _)| upto.contains(key)))?;
                cursor.has_failed = record.is_err();
                if record
                    .as_ref()
                    .ok()
                    .is_none_or(|(key, _)| from.contains(&*cursor.passed.insert(key.clone())))
                {
                    return Some(record);
                }
            }
        }))
    }
}
