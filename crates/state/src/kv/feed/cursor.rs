//! How far a reader has copied a partition. Watchers, backups and splits all copy in the same way: pages, then changes.
//!
//! Each page comes from a new view, together with the changes to the keys before it. So no view stays open, and the ring
//! only has to reach back to the previous page, however long the whole copy takes.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;

use super::{Batch, Copied, Query};
use crate::kv::Keys;

/// The state of a copy. Positions of watches and the progress of splits contain its encoding.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Cursor {
    /// The reader has nothing.
    Start,
    /// The reader's keys below `next_key`, which is never empty, equal those of the partition at the revision.
    Copying { revision: u64, next_key: Bytes },
    /// All keys of the reader equal those of the partition at the revision.
    Following { revision: u64 },
}

impl Cursor {
    /// Returns whether all pages have been read.
    pub fn is_following(&self) -> bool {
        matches!(self, Cursor::Following { .. })
    }

    /// Returns the revision at which the reader has its keys, unless it has none.
    pub fn revision(&self) -> Option<u64> {
        match self {
            Cursor::Start => None,
            Cursor::Copying { revision, .. } | Cursor::Following { revision } => Some(*revision),
        }
    }

    /// Returns the query for the next page of `keys`, or `None` after the last one.
    pub fn next_page(&self, keys: &Keys) -> Option<Query> {
        Some(Query::Page { copied: self.copied(keys), rest: self.rest(keys)? })
    }

    /// Returns the query that only updates the part of `keys` that the reader has.
    pub fn changes(&self, keys: &Keys, wait: bool) -> Query {
        match self.copied(keys) {
            Some(Copied { keys, revision }) => Query::Changes { ranges: vec![keys], after: revision, wait },
            None => Query::Revision,
        }
    }

    /// Returns the part of `keys` that the reader does not have yet.
    pub fn rest(&self, keys: &Keys) -> Option<Keys> {
        match self {
            Cursor::Start => Some(keys.clone()),
            Cursor::Copying { next_key, .. } => Some(Keys { start: next_key.clone(), end: keys.end.clone() }),
            Cursor::Following { .. } => None,
        }
    }

    fn copied(&self, keys: &Keys) -> Option<Copied> {
        match self {
            Cursor::Start => None,
            Cursor::Copying { revision, next_key } => {
                let keys = Keys { start: keys.start.clone(), end: next_key.clone() };
                Some(Copied { keys, revision: *revision })
            }
            Cursor::Following { revision } => Some(Copied { keys: keys.clone(), revision: *revision }),
        }
    }

    /// Moves past the result of one of this cursor's queries.
    pub fn advance(&mut self, batch: &Batch) {
        let Some(page) = &batch.page else {
            if let Cursor::Copying { revision, .. } | Cursor::Following { revision } = self {
                *revision = batch.revision;
            }
            return;
        };
        let revision = batch.revision;
        *self = match &page.next_key {
            // A slice would keep the whole response allocated.
            Some(key) => Cursor::Copying { revision, next_key: Bytes::copy_from_slice(key) },
            None => Cursor::Following { revision },
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::feed::Page;

    fn keys(start: &'static str, end: &'static str) -> Keys {
        Keys { start: start.into(), end: end.into() }
    }

    fn copying(revision: u64, next_key: &'static str) -> Cursor {
        Cursor::Copying { revision, next_key: next_key.into() }
    }

    #[test]
    fn a_cursor_divides_the_keys_into_changes_and_pages() {
        let all = keys("a", "z");
        let changes = |keys| Query::Changes { ranges: vec![keys], after: 7, wait: true };
        let first_page = Query::Page { copied: None, rest: all.clone() };
        let copied = Some(Copied { keys: keys("a", "m"), revision: 7 });
        let later_page = Query::Page { copied, rest: keys("m", "z") };
        for (cursor, page, update) in [
            (Cursor::Start, Some(first_page), Query::Revision),
            (copying(7, "m"), Some(later_page), changes(keys("a", "m"))),
            (Cursor::Following { revision: 7 }, None, changes(all.clone())),
        ] {
            assert_eq!(cursor.next_page(&all), page);
            assert_eq!(cursor.changes(&all, true), update);
        }
    }

    #[test]
    fn only_a_page_extends_the_copy() {
        let page = |next_key: Option<&'static str>| {
            Some(Page { records: Vec::new(), next_key: next_key.map(Bytes::from) })
        };
        let following = |revision| Cursor::Following { revision };
        for (mut cursor, page, expected) in [
            (Cursor::Start, None, Cursor::Start),
            (Cursor::Start, page(Some("m")), copying(9, "m")),
            (Cursor::Start, page(None), following(9)),
            (copying(7, "m"), None, copying(9, "m")),
            (copying(7, "m"), page(Some("p")), copying(9, "p")),
            (copying(7, "m"), page(None), following(9)),
            (following(7), None, following(9)),
        ] {
            cursor.advance(&Batch { page, ..Batch::empty(9) });
            assert_eq!(cursor, expected);
        }
    }
}
