//! Views that can stay open for minutes without using more and more memory.
//!
//! As long as a [`fjall::Snapshot`] is open, fjall keeps every version of the tree that has existed since then. Each
//! version refers to its memtables, so all records that are written in the meantime stay in memory (`SuperVersions` in
//! `lsm-tree`). A long view therefore closes its snapshot immediately, and keeps only the version that it reads. That
//! version consists of tables on disk, and of the memtables that were in use when the view was opened.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use fjall::{AbstractTree as _, Error as FjallError, LsmError, Slice};
use lsm_tree::Tree;
use parking_lot::RwLock;

use super::{EncodedRange, Fjall, Open, decode_records, encode_range, handles};
use crate::storage::{KeyRange, Order, Pair, Result, View};

type Records = Box<dyn DoubleEndedIterator<Item = Result<(Slice, Slice), LsmError>> + Send>;

pub(super) struct LongView {
    /// Only used to check that the engine is still open.
    open: Arc<RwLock<Option<Open>>>,
    /// Reads a range of the version. This is a closure because the version's type is private.
    read: Box<dyn Fn(&EncodedRange) -> Records + Send>,
    /// The engine uses the reference count to tell whether any long view is open.
    _opened: Arc<()>,
}

impl LongView {
    pub(super) fn open(engine: &Fjall) -> Result<LongView> {
        let open = engine.handles()?;
        // fjall keeps the version at least until the snapshot is closed at the end of this function.
        let snapshot = engine.latest_snapshot()?;
        let sequence_number = snapshot.seqno();
        let version = open.keyspace.tree.get_version_history_lock().get_version_for_snapshot(sequence_number);
        let read = move |range: &EncodedRange| -> Records {
            let items = Tree::create_internal_range(version.clone(), range, sequence_number, None);
            Box::new(items.map(|item| item.map(|item| (item.key.user_key, item.value))))
        };
        Ok(LongView { open: engine.open.clone(), read: Box::new(read), _opened: engine.long_views.clone() })
    }
}

impl View for LongView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let key = Bound::Included(Bytes::copy_from_slice(key));
        let found = self.scan((key.clone(), key), Order::Ascending).next().transpose()?;
        Ok(found.map(|(_, value)| value))
    }

    fn scan(&self, range: KeyRange, order: Order) -> Box<dyn Iterator<Item = Result<Pair>> + Send + '_> {
        if let Err(error) = handles(&self.open) {
            return Box::new(std::iter::once(Err(error)));
        }
        match encode_range(range) {
            Some(range) => {
                let records = (self.read)(&range).map(|record| record.map_err(FjallError::from));
                decode_records(records, order)
            }
            None => Box::new(std::iter::empty()),
        }
    }
}
