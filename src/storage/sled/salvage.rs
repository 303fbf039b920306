//! Reads the records of a sled engine from its [pages](super::pages), without sled. Nothing is written.
//!
//! The leaves of the tree are read from left to right, so it does without its inner pages. A corrupted leaf costs its keys,
//! which are about 16. If only a change is corrupted, the older values of that leaf are reported as outdated.
//! ```text
//! leaf    next page | 0 | is being merged u8 | prefix length u8 | low key | high key | 0 | count | keys | values
//! inner   the same up to the high key | 1 | count | keys | pages
//! change  0 | key | value        or 1 | key        or 4 (the leaf is being merged into its left neighbour)
//! ```
//! Keys and values start with their length. The keys of records lack the prefix, which is the start of the low key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::path::Path;

use bytes::{Buf as _, Bytes};

use super::io_error;
use super::log::take_number;
use super::pages::{Cause, FIRST_LEAF, Pages};
use crate::storage::Result;
use crate::storage::salvage::{Loss, Sink};

pub(in crate::storage) fn read(dir: &Path, sink: &mut Sink<'_>) -> Result<()> {
    let pages =
        Pages::read(dir).map_err(|error| io_error(format!("reading {}", dir.join("db").display()), error))?;
    let gap = pages.defects.iter().find(|defect| defect.cause == Cause::Gap);
    if let Some(gap) = gap {
        sink.lose(Loss::Unknown(gap.describe()));
    }
    let headers: BTreeMap<u64, Header> =
        pages.parts.keys().filter_map(|page| Some((*page, Leaf::read(&pages, *page)?.header))).collect();
    let children = pages.parts.keys().filter_map(|page| children_of(&pages, *page)).flatten();
    let referenced: BTreeSet<u64> = children.chain(headers.values().map(|leaf| leaf.next)).collect();
    let order = left_to_right(&headers, &referenced, gap.is_some());

    // The key from which the records are not read yet, unless all are.
    let mut unread = Some(Bytes::new());
    for (at, page) in order.iter().enumerate() {
        // The leaf could be read a moment ago, but the disk is faulty.
        let Some(leaf) = Leaf::read(&pages, *page) else { continue };
        let Header { low, high, .. } = leaf.header;
        if let Some(from) = unread.filter(|from| *from < low) {
            sink.lose(Loss::Range((Included(from), Excluded(low.clone()))));
        }
        // A leaf still reaches into the next one if its split is lost.
        let next_low = order.get(at + 1).map(|next| headers[next].low.clone());
        let high = high.into_iter().chain(next_low).min();
        let keys = (Included(low), high.clone().map_or(Unbounded, Excluded));
        for (key, value) in leaf.records.range(keys.clone()) {
            if leaf.outdated.contains(key) {
                sink.lose(Loss::Outdated(key.clone()));
            }
            sink.put(key.clone(), value.clone())?;
        }
        if leaf.has_lost_change {
            sink.lose(Loss::Range(keys));
        }
        unread = high;
    }
    if let Some(from) = unread {
        sink.lose(Loss::Range((Included(from), Unbounded)));
    }
    Ok(())
}

/// Returns the readable leaves of the records in the order of their keys.
///
/// A crash can leave a copy of half a leaf behind, which no page refers to. So the links between leaves decide. But after a gap in
/// the log, a leaf may be an older one, whose link skips intact leaves.
fn left_to_right(leaves: &BTreeMap<u64, Header>, referenced: &BTreeSet<u64>, has_gap: bool) -> Vec<u64> {
    // The leaves of the other trees have an empty low key, or one that starts with a zero byte.
    let is_of_records = |leaf: &Header| leaf.low.first().is_some_and(|byte| *byte != 0);
    let by_low_key: BTreeMap<&Bytes, u64> = (leaves.iter())
        .filter(|(page, leaf)| is_of_records(leaf) && !leaf.is_merging && referenced.contains(page))
        .map(|(page, leaf)| (&leaf.low, *page))
        .collect();
    let first_from =
        |low: Bound<&Bytes>| by_low_key.range::<Bytes, _>((low, Unbounded)).next().map(|(_, page)| *page);

    let first = if leaves.contains_key(&FIRST_LEAF) { Some(FIRST_LEAF) } else { first_from(Unbounded) };
    let next = |page: &u64| {
        let leaf = &leaves[page];
        if has_gap {
            return first_from(Excluded(&leaf.low));
        }
        let high = leaf.high.as_ref()?;
        let is_linked = leaves.get(&leaf.next).is_some_and(|next| next.low == *high);
        if is_linked { Some(leaf.next) } else { first_from(Included(high)) }
    };
    std::iter::successors(first, next).collect()
}

/// Returns the pages that an inner page refers to, or `None` if it is no such page.
fn children_of(pages: &Pages, page: u64) -> Option<Vec<u64>> {
    let mut bytes = pages.log.read(&pages.parts.get(&page)?.first()?.body)?;
    Header::take(&mut bytes).filter(|header| !header.is_leaf)?;
    let count = take_number(&mut bytes)?;
    for _ in 0..count {
        take_bytes(&mut bytes)?;
    }
    (0..count).map(|_| take_number(&mut bytes)).collect()
}

/// The start of a page.
struct Header {
    low: Bytes,
    /// The low key of the next page. It is greater than `low`.
    high: Option<Bytes>,
    prefix: Bytes,
    next: u64,
    is_merging: bool,
    is_leaf: bool,
}

impl Header {
    fn take(bytes: &mut Bytes) -> Option<Header> {
        let next = take_number(bytes)?;
        let _merging_child = take_number(bytes)?;
        let is_merging = bytes.try_get_u8().ok()? != 0;
        let prefix_bytes = usize::from(bytes.try_get_u8().ok()?);
        // A slice would keep the whole page in memory.
        let low = Bytes::copy_from_slice(&take_bytes(bytes)?);
        let high = Some(Bytes::copy_from_slice(&take_bytes(bytes)?)).filter(|high| !high.is_empty());
        let is_leaf = bytes.try_get_u8().ok()? == 0;
        if prefix_bytes > low.len() || high.as_ref().is_some_and(|high| *high <= low) {
            return None;
        }
        Some(Header { prefix: low.slice(..prefix_bytes), low, high, next, is_merging, is_leaf })
    }
}

struct Leaf {
    header: Header,
    records: BTreeMap<Bytes, Bytes>,
    has_lost_change: bool,
    /// The keys that were not written again after the last lost change.
    outdated: BTreeSet<Bytes>,
}

impl Leaf {
    /// Returns `None` if the page is not a leaf, or if its content is lost.
    fn read(pages: &Pages, page: u64) -> Option<Leaf> {
        let (content, changes) = pages.parts.get(&page)?.split_first()?;
        let mut leaf = Leaf::decode(pages.log.read(&content.body)?).filter(|_| page >= FIRST_LEAF)?;
        for change in changes {
            if pages.log.read(&change.body).and_then(|change| leaf.apply(change)).is_none() {
                leaf.has_lost_change = true;
                leaf.outdated = leaf.records.keys().cloned().collect();
            }
        }
        Some(leaf)
    }

    fn decode(mut bytes: Bytes) -> Option<Leaf> {
        let mut leaf = Leaf {
            header: Header::take(&mut bytes).filter(|header| header.is_leaf)?,
            records: BTreeMap::new(),
            has_lost_change: false,
            outdated: BTreeSet::new(),
        };
        let count = take_number(&mut bytes)?;
        let keys: Vec<Bytes> = (0..count).map(|_| leaf.take_key(&mut bytes)).collect::<Option<_>>()?;
        for key in keys {
            leaf.records.insert(key, take_bytes(&mut bytes)?);
        }
        Some(leaf)
    }

    /// Returns `None` if the change is malformed.
    fn apply(&mut self, mut change: Bytes) -> Option<()> {
        match change.try_get_u8().ok()? {
            0 => {
                let key = self.take_key(&mut change)?;
                self.outdated.remove(&key);
                self.records.insert(key, take_bytes(&mut change)?);
            }
            1 => drop(self.records.remove(&self.take_key(&mut change)?)),
            4 => self.header.is_merging = true,
            _ => return None,
        }
        Some(())
    }

    fn take_key(&self, bytes: &mut Bytes) -> Option<Bytes> {
        Some([&self.header.prefix[..], &take_bytes(bytes)?].concat().into())
    }
}

fn take_bytes(bytes: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(take_number(bytes)?).ok()?;
    (length <= bytes.len()).then(|| bytes.split_to(length))
}
