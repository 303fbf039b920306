//! Reads the records of a sled engine from its [pages](super::pages), without sled. Nothing is written.
//!
//! The leaves of the tree are read from left to right, so it does without its inner pages. A corrupted leaf costs its keys,
//! which are about 16. If only a change is corrupted, the older values of that leaf are reported as outdated.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::path::Path;

use bytes::Bytes;

use super::check::{LOST_RECORDS, has_lost_records};
use super::io_error;
use super::pages::{Cause, FIRST_LEAF, Pages};
use super::tree::{Header, Leaf, children_of};
use super::values::ValueFile;
use crate::Result;
use crate::salvage::{Loss, Sink};

pub(crate) fn read(dir: &Path, sink: &mut Sink<'_>) -> Result<()> {
    let pages =
        Pages::read(dir).map_err(|error| io_error(format!("reading {}", dir.join("db").display()), error))?;
    let values = ValueFile::open(dir, false)?;
    sink.copy.set_cluster_version(values.cluster_version());
    let gap =
        match pages.defects.iter().find(|defect| matches!(defect.cause, Cause::Gap | Cause::FailedBatch)) {
            Some(defect) => Some(defect.describe()),
            None => has_lost_records(&pages, |_| ()).then(|| LOST_RECORDS.into()),
        };
    if let Some(gap) = &gap {
        sink.lose(Loss::Unknown(gap.clone()));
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
            let Ok(value) = values.resolve(key, value) else {
                sink.lose(Loss::Value(key.clone()));
                continue;
            };
            if leaf.outdated.contains(key) {
                sink.lose(Loss::Outdated(key.clone()));
            }
            sink.put(key.clone(), value)?;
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
