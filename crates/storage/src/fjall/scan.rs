//! Scans one tree. A scan jumps over the [gaps](super::gaps) that earlier scans have found, and records those that it finds.

use std::ops::Bound::{Excluded, Included};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use fjall::Snapshot;

use super::gaps::after;
use super::internals::sequence_number_of;
use super::trees::{Entries, Tree};
use super::{Db, Handle};
use crate::{Entry, KeyRange, Order, Result};

/// A jump takes about as long as stepping over this many deleted keys, so a scan first tries that.
const JUMP_STEPS: usize = 16;

/// A run of deleted keys becomes a gap if that would have saved this many steps.
const WASTED_STEPS_MIN: usize = 32;

/// A long run is recorded in pieces, so that a scan that is cut short still helps the next one.
const WASTED_STEPS_MAX: usize = 1024;

/// How long a scan waits for the batch that is being committed, before it does without a new gap.
const COMMIT_WAIT: Duration = Duration::from_millis(2);

pub(super) struct TreeScan<'a> {
    /// Neither of these keeps the database from being closed.
    handle: &'a Handle,
    tree: Weak<Tree>,
    snapshot: &'a Snapshot,
    range: KeyRange,
    order: Order,
    entries: Entries,
    /// The deleted keys since the last record.
    run: Option<Run>,
    /// False for the scan that verifies a new gap.
    records_gaps: bool,
}

struct Run {
    first: Bytes,
    last: Bytes,
    steps: usize,
    has_jumped: bool,
    /// The steps that one gap for the whole run would have saved.
    wasted: usize,
}

impl Run {
    fn range(&self) -> Range<Bytes> {
        let (low, high) = ((&self.first).min(&self.last), (&self.first).max(&self.last));
        low.clone()..after(high)
    }
}

impl<'a> TreeScan<'a> {
    pub fn new(
        handle: &'a Handle,
        tree: &Arc<Tree>,
        snapshot: &'a Snapshot,
        range: KeyRange,
        order: Order,
    ) -> TreeScan<'a> {
        let entries = tree.entries(snapshot, range.clone(), order);
        TreeScan {
            handle,
            tree: Arc::downgrade(tree),
            snapshot,
            range,
            order,
            entries,
            run: None,
            records_gaps: true,
        }
    }

    fn pass_deleted(&mut self, key: &Bytes) {
        let start = || Run { first: key.clone(), last: key.clone(), steps: 0, has_jumped: false, wasted: 0 };
        let run = self.run.get_or_insert_with(start);
        run.last = key.clone();
        run.steps += 1;
        if run.steps < JUMP_STEPS {
            return;
        }
        let Some(tree) = self.tree.upgrade() else { return };
        let jump = tree.gaps.lock().jump(key, sequence_number_of(self.snapshot), self.order);
        match jump {
            Some(jump) => {
                run.wasted += jump.gaps - 1 + if run.has_jumped { JUMP_STEPS } else { 0 };
                run.has_jumped = true;
                match self.order {
                    Order::Ascending => self.range.0 = Included(jump.to),
                    Order::Descending => self.range.1 = Excluded(jump.to),
                }
                self.entries = tree.entries(self.snapshot, self.range.clone(), self.order);
            }
            None => run.wasted += 1,
        }
        if run.wasted >= WASTED_STEPS_MAX {
            let range = run.range();
            run.first = key.clone();
            run.wasted = 0;
            self.record_gap(&range);
        }
    }

    fn end_run(&mut self) {
        if let Some(run) = self.run.take().filter(|run| run.wasted >= WASTED_STEPS_MIN) {
            self.record_gap(&run.range());
        }
    }

    /// Records that a range has only deleted keys, unless a put has changed that since this scan's snapshot.
    fn record_gap(&self, range: &Range<Bytes>) {
        let (true, Some(tree), Ok(db)) = (self.records_gaps, self.tree.upgrade(), self.handle.get()) else {
            return;
        };
        // One claim at a time, so that nobody confirms that of another scan.
        let Some(_claiming) = tree.claiming.try_lock() else { return };
        tree.gaps.lock().claim(range);
        match self.verify(&db, &tree, range) {
            Some(snapshot) => {
                let open = db.snapshots.open();
                tree.gaps.lock().confirm(range, snapshot, &open);
            }
            None => tree.gaps.lock().abandon(range),
        }
    }

    /// Returns the sequence number of a snapshot that has no record in a claimed range, and that contains all puts that
    /// have missed the claim.
    fn verify(&self, db: &Db, tree: &Arc<Tree>, range: &Range<Bytes>) -> Option<u64> {
        // A writer holds this lock from its look at the gaps until its batch is in the current snapshot.
        drop(db.committing.try_lock_for(COMMIT_WAIT)?);
        let current = db.snapshots.current();
        let number = sequence_number_of(&current);
        if number == sequence_number_of(self.snapshot) {
            return Some(number);
        }
        let range = (Included(range.start.clone()), Excluded(range.end.clone()));
        let again = TreeScan::new(self.handle, tree, &current, range, Order::Ascending);
        let mut again = TreeScan { records_gaps: false, ..again };
        again.all(|entry| matches!(entry, Ok((_, None)))).then_some(number)
    }
}

impl Iterator for TreeScan<'_> {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Result<Entry>> {
        let entry = self.entries.next();
        match &entry {
            Some(Ok((key, None))) => self.pass_deleted(key),
            _ => self.end_run(),
        }
        entry
    }
}
