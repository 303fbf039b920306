//! Decodes the [pages](super::pages) of sled's trees, without sled.
//! ```text
//! leaf    next page | 0 | is being merged u8 | prefix length u8 | low key | high key | 0 | count | keys | values
//! inner   the same up to the high key | 1 | count | keys | pages
//! change  0 | key | value        or 1 | key        or 4 (the leaf is being merged into its left neighbour)
//! ```
//! Keys and values start with their length. The keys of records lack the prefix, which is the start of the low key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, Bytes};

use super::log::take_number;
use super::pages::{FIRST_LEAF, Pages};

/// Returns the pages that an inner page refers to, or `None` if it is no such page.
pub(super) fn children_of(pages: &Pages, page: u64) -> Option<Vec<u64>> {
    let mut bytes = pages.log.read(&pages.parts.get(&page)?.first()?.body)?;
    Header::take(&mut bytes).filter(|header| !header.is_leaf)?;
    let count = take_number(&mut bytes)?;
    for _ in 0..count {
        take_bytes(&mut bytes)?;
    }
    (0..count).map(|_| take_number(&mut bytes)).collect()
}

/// The start of a page.
pub(super) struct Header {
    pub low: Bytes,
    /// The low key of the next page. It is greater than `low`.
    pub high: Option<Bytes>,
    prefix: Bytes,
    pub next: u64,
    pub is_merging: bool,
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

pub(super) struct Leaf {
    pub header: Header,
    pub records: BTreeMap<Bytes, Bytes>,
    pub has_lost_change: bool,
    /// The keys that were not written again after the last lost change.
    pub outdated: BTreeSet<Bytes>,
}

impl Leaf {
    /// Returns `None` if the page is not a leaf, or if its content is lost.
    pub fn read(pages: &Pages, page: u64) -> Option<Leaf> {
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
