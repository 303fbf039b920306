//! What a reader can request from the feed, and what it gets.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_base::limits::{FEED_RANGES_MAX, bounded_list};
use rushkv_base::types::PartitionId;

use super::{Change, Effect};
use crate::kv::Keys;

/// What to read. A [`Cursor`](super::Cursor) chooses the queries of a copy.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Query {
    /// Only the newest revision.
    Revision,
    /// The changes in `ranges`, which are sorted and disjoint, after a revision. With `wait`, the leader waits for a
    /// moment if there are none.
    Changes {
        #[borsh(deserialize_with = "bounded_list::<FEED_RANGES_MAX, _>")]
        ranges: Vec<Keys>,
        after: u64,
        wait: bool,
    },
    /// The changes of the keys that the reader has, and then the first records of `rest`, at the same revision.
    Page { copied: Option<Copied>, rest: Keys },
}

/// The keys that a reader has, and the revision at which it has them.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Copied {
    pub keys: Keys,
    pub revision: u64,
}

/// What a reader needs of each change. The less it needs, the less an evicted value matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Detail {
    /// What a watcher sees, but values may be omitted.
    Keys,
    /// What a watcher sees: the values of puts, and no expired records in pages.
    Events,
    /// The stored records, including expired ones.
    Stored,
}

impl Detail {
    /// Returns whether the reader needs the value of a change. A ring omits those that it has evicted, and the leader adds
    /// them from the engine.
    pub fn needs_value<B>(self, effect: &Effect<B>) -> bool {
        match self {
            Detail::Keys => false,
            Detail::Events => matches!(effect, Effect::Put(_)),
            Detail::Stored => effect.written().is_some(),
        }
    }
}

/// The result of a read.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Read {
    Batch(Batch),
    /// Some changes up to this revision are lost, so a copy has to start again.
    Gap {
        revision: u64,
    },
}

/// All requested changes up to a revision.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Batch {
    pub changes: Vec<Change>,
    pub revision: u64,
    pub stop: Stop,
    /// A requested page is missing if the changes stop before its revision.
    pub page: Option<Page>,
}

/// Why a batch ends at its revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Stop {
    /// There are no newer changes yet.
    Current,
    /// The batch has reached its size limit.
    Full,
    /// The requested generation has ended with a split. Both partitions continue from the revision.
    Split(Child),
    /// The partition has handed the requested hashes over, so their records no longer change.
    HandedOver,
}

/// The partition that has taken over the hashes from `first_hash` on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Child {
    pub partition: PartitionId,
    pub first_hash: u64,
}

/// Consecutive records at the revision of a batch, as puts.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Page {
    pub records: Vec<Change>,
    /// Where the next page starts, or `None` if this is the last one.
    pub next_key: Option<Bytes>,
}

impl Batch {
    /// Returns the batch of a reader that has missed nothing up to `revision`.
    pub fn empty(revision: u64) -> Batch {
        Batch { changes: Vec::new(), revision, stop: Stop::Current, page: None }
    }

    /// Returns the changes and then the records of the page, which is the order in which to apply them.
    pub fn into_changes(mut self) -> Vec<Change> {
        if let Some(page) = self.page {
            self.changes.extend(page.records);
        }
        self.changes
    }
}
