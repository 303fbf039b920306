//! Decides what an undo does to each key. This module has no side effects.
//!
//! A change carries the hash of the record that it has replaced. So the plan needs only the changes of the window, and keeps
//! neither keys nor values: whichever record of the backup has that hash is the one to put back.

use std::collections::HashMap;

use rushkv_protocol::proto::v1::{Change, EventKind};
use rushkv_protocol::{Etag, Precondition};
use xxhash_rust::xxh3::xxh3_128;

use crate::backup::verify::hash_after;

/// The keys whose hashes start with the same bits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Share {
    mask: u64,
    bits: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Last {
    Absent,
    Written,
    /// The key has a change that the undo must keep.
    Later,
}

/// There can be millions, so the ETag is not part of `last`, where it would need padding.
#[derive(Debug, Clone, Copy)]
struct Entry {
    /// The hash of the record to put back, or 0 to remove the key.
    wanted: u64,
    /// Whether the deadline of that record has passed.
    has_expired: bool,
    last: Last,
    etag: u64,
}

/// What to do to a key.
#[derive(Debug, PartialEq)]
pub struct Undo<'a> {
    pub key: &'a [u8],
    /// `None` removes the key.
    pub old: Option<&'a Change>,
    /// What must still be true of the key. `None` if it is known to have changed.
    pub condition: Option<Precondition>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub deleted: u64,
    pub overwritten: u64,
    pub created: u64,
    /// The keys that exist only because the window has given them a later deadline, or none.
    pub outlived: u64,
    /// The keys that were deleted, and would have expired by now.
    pub expired: u64,
    pub changed_later: u64,
}

pub struct Plan {
    pub share: Share,
    /// The shares that this plan has given up to stay within `keys_max`. Each needs a plan of its own.
    pub rest: Vec<Share>,
    keys_max: usize,
    only_deletes: bool,
    /// By the hashes of the keys. A `u128` would need padding.
    keys: HashMap<[u64; 2], Entry>,
}

fn id(key: &[u8]) -> [u64; 2] {
    let hash = xxh3_128(key);
    [hash as u64, (hash >> 64) as u64]
}

impl Plan {
    pub fn new(share: Share, keys_max: usize, only_deletes: bool) -> Plan {
        Plan { share, rest: Vec::new(), keys_max, only_deletes, keys: HashMap::new() }
    }

    /// Adds the next change of the window. `has_expired` says whether the deadline of the record that it replaced has passed.
    pub fn add(&mut self, change: &Change, has_expired: bool) {
        let id = id(&change.key);
        if id[0] & self.share.mask != self.share.bits {
            return;
        }
        let last = if change.version == 0 { Last::Absent } else { Last::Written };
        // An expiry only removes a record that was gone already.
        let wanted = if change.kind() == EventKind::Expire { 0 } else { change.replaced_hash };
        let first = Entry { wanted, has_expired: has_expired && wanted != 0, last, etag: change.etag };
        match (self.only_deletes, change.kind()) {
            (true, EventKind::Delete) => {
                self.keys.insert(id, first);
            }
            (true, _) => self.add_later(change),
            (false, _) => {
                let entry = self.keys.entry(id).or_insert(first);
                entry.last = last;
                entry.etag = change.etag;
            }
        }
        if self.keys.len() > self.keys_max {
            self.halve();
        }
    }

    fn halve(&mut self) {
        let Share { mask, bits } = self.share;
        let bit = mask + 1;
        self.share.mask |= bit;
        self.rest.push(Share { mask: mask | bit, bits: bits | bit });
        self.keys.retain(|id, _| id[0] & bit == 0);
        self.keys.shrink_to_fit();
    }

    /// Forgets the keys that were absent both before and after the window.
    pub fn end_window(&mut self) {
        self.keys.retain(|_, entry| entry.wanted != 0 || entry.last != Last::Absent);
    }

    /// Adds a change after the window.
    pub fn add_later(&mut self, change: &Change) {
        if let Some(entry) = self.keys.get_mut(&id(&change.key)) {
            // Nobody has decided on an expiry, so the older value may still return.
            let is_expiry = change.kind() == EventKind::Expire && entry.last != Last::Later;
            entry.last = if is_expiry { Last::Absent } else { Last::Later };
        }
    }

    pub fn count(&self, counts: &mut Counts) {
        for entry in self.keys.values() {
            *match (entry.wanted, entry.last) {
                (_, Last::Later) => &mut counts.changed_later,
                (0, _) => &mut counts.created,
                (_, Last::Absent) if entry.has_expired => &mut counts.expired,
                (_, Last::Absent) => &mut counts.deleted,
                (_, Last::Written) if entry.has_expired => &mut counts.outlived,
                (_, Last::Written) => &mut counts.overwritten,
            } += 1;
        }
    }

    /// Returns the number of keys that [`Plan::take`] has not returned yet.
    pub fn remaining(&self) -> usize {
        self.keys.len()
    }

    /// Returns what to do if the plan has waited for this change or record. They may come in any order.
    pub fn take<'a>(&mut self, found: &'a Change) -> Option<Undo<'a>> {
        let id = id(&found.key);
        let Entry { wanted, last, etag, .. } =
            *self.keys.get(&id).filter(|entry| entry.wanted == 0 || entry.wanted == hash_after(found))?;
        self.keys.remove(&id);
        let condition = match last {
            Last::Absent => Some(Precondition::Absent),
            Last::Written => Some(Precondition::Etag(Etag::from_bits(etag))),
            Last::Later => None,
        };
        Some(Undo { key: &found.key, old: (wanted != 0).then_some(found), condition })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type State = BTreeMap<u8, Change>;

    /// Puts or deletes keys, and returns the changes with the state before each, and the last state.
    fn run(writes: &[(u8, bool)]) -> (Vec<(Change, State)>, State) {
        let mut state = State::new();
        let mut log = Vec::new();
        for (etag, &(key, is_put)) in (1..).zip(writes) {
            let replaced_hash = state.get(&key).map_or(0, hash_after);
            let kind = if is_put { EventKind::Put } else { EventKind::Delete }.into();
            let change = Change {
                kind,
                key: vec![key].into(),
                version: is_put.into(),
                etag,
                replaced_hash,
                ..Change::default()
            };
            if is_put || replaced_hash != 0 {
                log.push((change.clone(), state.clone()));
            }
            state.remove(&key);
            state.extend(is_put.then_some((key, change)));
        }
        (log, state)
    }

    #[test]
    fn a_key_whose_old_deadline_has_passed_is_announced_as_a_removal() {
        let (log, _) = run(&[(0, true), (1, true), (0, true), (1, false), (2, true)]);
        let mut plan = Plan::new(Share::default(), 9, false);
        log[2..].iter().for_each(|(change, _)| plan.add(change, true));
        let mut counts = Counts::default();
        plan.count(&mut counts);
        assert_eq!(counts, Counts { outlived: 1, expired: 1, created: 1, ..Counts::default() });
    }

    proptest! {
        #[test]
        fn an_undo_takes_back_its_window_and_keeps_all_later_changes(
            writes in prop::collection::vec((0..12_u8, any::<bool>()), 0..60),
            ends in any::<[prop::sample::Index; 2]>(),
            keys_max in 1..16_usize,
            only_deletes: bool,
        ) {
            let (log, now) = run(&writes);
            let [one, other] = ends.map(|end| end.index(log.len() + 1));
            let (from, to) = (one.min(other), one.max(other));

            let mut expected = now.clone();
            for key in 0..12 {
                let of_key = |at: &usize| log[*at].0.key[0] == key;
                let Some(last) = (from..log.len()).rfind(of_key).filter(|last| *last < to) else { continue };
                let before = if only_deletes { (!now.contains_key(&key)).then_some(last) } else { (from..to).find(of_key) };
                if let Some(before) = before {
                    expected.remove(&key);
                    expected.extend(log[before].1.get(&key).map(|old| (key, old.clone())));
                }
            }

            let mut state = now;
            let mut shares = vec![Share::default()];
            while let Some(share) = shares.pop() {
                let mut plan = Plan::new(share, keys_max, only_deletes);
                log[from..to].iter().for_each(|(change, _)| plan.add(change, false));
                plan.end_window();
                log[to..].iter().for_each(|(change, _)| plan.add_later(change));
                for (change, _) in log[..to].iter().rev() {
                    let Some(Undo { key, old, condition: Some(condition) }) = plan.take(change) else { continue };
                    let present = state.remove(&key[0]).map(|record| Precondition::Etag(Etag::from_bits(record.etag)));
                    prop_assert_eq!(present.unwrap_or(Precondition::Absent), condition);
                    state.extend(old.map(|old| (key[0], old.clone())));
                }
                prop_assert_eq!(plan.remaining(), 0);
                shares.append(&mut plan.rest);
            }
            prop_assert_eq!(state, expected);
        }
    }
}
