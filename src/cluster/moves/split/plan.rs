//! Decides the steps of a split. The functions have no side effects: [`super::execute`] carries out the decisions.
//!
//! The child's leader calls [`decide_child`], and the parent's leader calls [`decide_parent`], each for one step at a time.

/// The disk space that a split still needs for its copy, on each of its nodes.
#[derive(Debug)]
pub struct Need {
    pub child: PartitionId,
    pub nodes: Vec<NodeId>,
    pub bytes: u64,
}

/// Returns how much of a node's free space the split into `child` has to leave to others. Only older splits count.
/// Otherwise, all of them would wait although there is room for one, which frees its space when it ends.
pub fn promised(needs: &[Need], child: PartitionId, node: NodeId) -> u64 {
    needs.iter().filter(|need| need.child < child && need.nodes.contains(&node)).map(|need| need.bytes).sum()
}

#[cfg(test)]
mod tests;

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_protocol::txn::effect::Changed;
use tokio::time::Instant;

use crate::kv::feed::Cursor;
use crate::kv::{Assignment, Record};
use crate::limits::BATCH_OPERATIONS_MAX;
use crate::meta::{Split, SplitCommand, SplitPhase, State};
use crate::placement::Tally;
use crate::runtime::injected;
use crate::types::{NodeId, PartitionId};

/// The time from one read to the next if the child has all changes.
const COPYING_INTERVAL: Duration = Duration::from_millis(50);

/// The same during the switch. It is short, because clients are waiting.
pub const SWITCHING_INTERVAL: Duration = Duration::from_millis(10);

/// The size at which an import ends.
pub const IMPORT_BYTES: usize = 1 << 20;

/// How far a partition has come. Each import logs it.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Progress {
    /// The child is copying the parent's feed.
    Copying(Cursor),
    /// The child has the records that the parent handed over at the revision.
    Copied {
        revision: u64,
        totals: Tally,
    },
    /// The parent has counted the moved records below `next_key`.
    Counting {
        next_key: Bytes,
        found: Tally,
    },
    Counted(Tally),
    /// The parent has removed the moved records below `next_key`.
    Removing {
        next_key: Bytes,
    },
    Removed,
}

/// What the child's leader knows about its copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Child {
    pub stage: Stage,
    pub cursor: Cursor,
    pub last_read: LastRead,
    /// When the rate limit allows the next page.
    pub page_at: Instant,
}

/// Where the calls for the moving keys go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The parent serves them, so the copy can take its time.
    Copying,
    /// They wait for the child, so nothing may delay the copy.
    Switching,
}

/// What the last read has shown about the changes of the keys that the child has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastRead {
    /// There may be more to read right now.
    Behind,
    /// The read that started at this time has returned all of them.
    Current(Instant),
    /// There are none after this revision, and never will be.
    HandedOver(u64),
}

/// What can delay a split before its switch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Obstacles {
    /// An operator has paused all moves.
    pub is_paused: bool,
    /// A node has no room for the remaining pages.
    pub lacks_space: bool,
    /// A replica of the parent or of the child is missing or unreachable. The keys are unavailable if either partition fails
    /// during the switch.
    pub lacks_replica: bool,
}

/// The next step for the child's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildStep {
    /// Import the changes of the copied keys, and the next page.
    ReadPage,
    /// Import only the changes. Reading them while the pages wait keeps the copy within reach of the parent's ring.
    ReadChanges,
    Wait(Instant),
    /// Ask group 0 to route the keys to the child.
    Switch,
    /// Serve the keys, with revisions above this one.
    Open(u64),
}

/// The next step for the parent's leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ParentStep {
    /// There is nothing to do now.
    Nothing,
    /// Subtract what the child has copied from the parent's totals. Cuts wait for this, so it comes first.
    AdjustTotals(Tally),
    /// Add the moved records in the page at `start` to those found so far.
    Count {
        start: Bytes,
        found: Tally,
    },
    /// Remove the moved records in the page at `start`.
    Remove {
        start: Bytes,
    },
    Report(SplitCommand),
    /// Keep the records, and show why.
    AwaitOperator,
}

impl Child {
    /// Returns whether a lack of disk space would stop the copy. Finding out takes a call to each node.
    pub fn needs_space(&self) -> bool {
        self.stage == Stage::Copying && !self.cursor.is_following()
    }
}

/// Returns the next step of a child that has not opened yet.
pub fn decide_child(child: &Child, obstacles: Obstacles, now: Instant) -> ChildStep {
    if !child.cursor.is_following() {
        return decide_page(child, obstacles, now);
    }
    let may_switch = !obstacles.is_paused && !obstacles.lacks_replica;
    match (child.last_read, child.stage) {
        (LastRead::Behind, _) => ChildStep::ReadChanges,
        (LastRead::HandedOver(revision), _) => ChildStep::Open(revision),
        (LastRead::Current(_), Stage::Copying) if may_switch => ChildStep::Switch,
        (LastRead::Current(read_at), Stage::Copying) => read_changes_at(read_at + COPYING_INTERVAL, now),
        (LastRead::Current(read_at), Stage::Switching) => read_changes_at(read_at + SWITCHING_INTERVAL, now),
    }
}

/// Returns the next step of a child that lacks pages.
fn decide_page(child: &Child, obstacles: Obstacles, now: Instant) -> ChildStep {
    let may_page = !obstacles.is_paused && !obstacles.lacks_space;
    if child.stage == Stage::Switching || (may_page && now >= child.page_at) {
        return ChildStep::ReadPage;
    }
    match child.last_read {
        LastRead::Behind => ChildStep::ReadChanges,
        // The switch has happened, although this node has not applied it yet.
        LastRead::HandedOver(_) => ChildStep::ReadPage,
        LastRead::Current(read_at) => match read_changes_at(read_at + COPYING_INTERVAL, now) {
            ChildStep::Wait(until) if may_page => ChildStep::Wait(until.min(child.page_at)),
            step => step,
        },
    }
}

fn read_changes_at(due: Instant, now: Instant) -> ChildStep {
    if now < due { ChildStep::Wait(due) } else { ChildStep::ReadChanges }
}

/// Returns the next step of a parent that has logged its smaller range. `progress` is `None` before its first import.
pub fn decide_parent(split: &Split, progress: Option<&Progress>, is_paused: bool) -> ParentStep {
    let compared = |found| ParentStep::Report(SplitCommand::Compared(split.child, found));
    let unless_paused = |step| if is_paused { ParentStep::Nothing } else { step };
    match split.phase {
        SplitPhase::Copying | SplitPhase::Switching => ParentStep::Nothing,
        SplitPhase::Comparing { copied } | SplitPhase::Recounting { copied, .. } => match progress {
            None | Some(Progress::Copying(_) | Progress::Copied { .. }) => ParentStep::AdjustTotals(copied),
            Some(Progress::Counting { next_key, found }) => {
                unless_paused(ParentStep::Count { start: next_key.clone(), found: *found })
            }
            Some(Progress::Counted(found)) => compared(*found),
            // Group 0 has moved on, and ignores this. If it has not, records were removed too early, and empty totals force
            // a mismatch.
            Some(Progress::Removing { .. } | Progress::Removed) => compared(Tally::default()),
        },
        SplitPhase::Mismatch { .. } => ParentStep::AwaitOperator,
        SplitPhase::Cleaning | SplitPhase::Recovering => match progress {
            Some(Progress::Removed) => ParentStep::Report(SplitCommand::Done(split.child)),
            Some(Progress::Removing { next_key }) => {
                unless_paused(ParentStep::Remove { start: next_key.clone() })
            }
            _ => unless_paused(ParentStep::Remove { start: Bytes::new() }),
        },
    }
}

/// Returns the assignment under which the child copies. It opens with the next generation.
pub fn closed_assignment(state: &State, split: &Split) -> Assignment {
    let child = &state.partitions[&split.child];
    // The switch raises the generation in group 0.
    let generation = child.generation - u64::from(split.phase != SplitPhase::Copying);
    Assignment {
        first: child.first,
        last: split.last,
        generation,
        revision_base: state.revision_base,
        etag_seed: state.etag_seed(),
        is_open: false,
        child: None,
    }
}

/// Returns whether a child with the assignment `known` has opened. Before the switch, only a newer generation shows that:
/// the child can be ahead of this node's state of group 0, but it can also be open from before a recovery.
pub fn has_opened(known: Assignment, closed: Assignment, phase: SplitPhase) -> bool {
    known.is_open && (phase != SplitPhase::Copying || known.generation > closed.generation)
}

/// Compares what an earlier pass has left in the range of a page with the `incoming` records. Drops the incoming ones that
/// are already stored, and returns the removals of the stored ones that the parent no longer has.
pub fn reconcile(stored: Vec<(Bytes, Record)>, incoming: &mut Changed) -> Changed {
    let mut removals = Changed::new();
    for (key, record) in stored {
        match incoming.get(&key) {
            Some(new) if new.as_ref() == Some(&record) => drop(incoming.remove(&key)),
            None if !injected!(PageDeletesNothing) => drop(removals.insert(key, None)),
            _ => {}
        }
    }
    removals
}

/// Divides records into imports that keep the limits of a batch. Returns the full ones, and the last one.
pub fn divide(records: Changed) -> (Vec<Changed>, Changed) {
    let mut full = Vec::new();
    let mut last = Changed::new();
    let mut bytes = 0;
    for (key, record) in records {
        if bytes >= IMPORT_BYTES || last.len() == BATCH_OPERATIONS_MAX {
            full.push(std::mem::take(&mut last));
            bytes = 0;
        }
        bytes += key.len() + record.as_ref().map_or(0, |record| record.value.len());
        last.insert(key, record);
    }
    (full, last)
}

/// Returns the totals of some records, as a partition counts them.
pub fn tally(records: &[(Bytes, Record)]) -> Tally {
    let of = |(key, record): &(Bytes, Record)| Tally {
        keys: 1,
        bytes: (key.len() + record.value.len()) as u64,
        hash: record.hash(key) as u64,
    };
    records.iter().map(of).fold(Tally::default(), Tally::plus)
}
