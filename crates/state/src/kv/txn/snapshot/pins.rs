//! Keeps a scope of one partition readable as it was at one log index.
//!
//! A view of the engine would do that, too. But fjall keeps all later writes of the node in memory for it, and all replaced files on
//! disk. A pin has only the first old record of each key in its scope that changes. A read opens a new view, and lays these over it.
//!
//! A key that is created later needs no old record, because its create revision tells it apart.
//! The keys of the old records are in memory. Most records are in an [`Overflow`], so the size of values does not limit a snapshot.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use rushkv_base::fair_limit::{FairLimit, Holder, Reservation};
use rushkv_raft::KeyspaceView;
use rushkv_storage::Order;

use super::{Scope, Standing};
use crate::kv::codec::encode_stored;
use crate::kv::read::{decode_entry, live, record_range, stored_in};
use crate::kv::{Entry, Keys, Record, StateError};
use crate::placement;

/// The memory that an old record needs besides its key: its share of the tree, whose nodes may be half empty.
const ENTRY_BYTES: usize = 128;

/// What the allocation of a record in memory needs besides its bytes.
const ALLOCATION_BYTES: usize = 32;

/// Memory is reserved in pieces of at least this size.
const PIECE_BYTES: usize = 4 * 1024;

/// Why a pin can no longer be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// Its user has no more memory for old records.
    Memory,
    /// The replica has got other records, without applying the entries in between.
    Replaced,
    /// An old record in the [`Overflow`] is unreadable or corrupted. The replica is not affected.
    Unreadable,
}

/// A place for old records outside of memory. It need not survive a restart.
pub trait Overflow: fmt::Debug + Send + Sync {
    /// Stores bytes, and returns their offset. With `None`, the caller keeps them in memory.
    fn append(&self, bytes: &[u8]) -> Option<u64>;
    /// Returns `None` after a failure.
    fn read(&self, offset: u64, length: usize) -> Option<Bytes>;
}

/// Where the pins of one snapshot keep their old records.
#[derive(Debug, Clone)]
pub struct Room {
    pub memory: Arc<FairLimit>,
    pub user: Holder,
    pub overflow: Arc<dyn Overflow>,
}

/// The pins of one replica. Each ends when its last owner drops it.
#[derive(Debug, Default)]
pub struct Pins {
    /// While this is not set, applying a write reads nothing else.
    has_any: AtomicBool,
    all: Mutex<Vec<Weak<Pin>>>,
}

impl Pins {
    /// Pins a scope. Call this together with [`Standing::of`], before the next entry is applied.
    pub fn add(&self, scope: Scope, standing: Standing, room: Room) -> Arc<Pin> {
        let standing = Standing { writers: Vec::new(), ..standing };
        let mut old = OldRecords::default();
        let old = old.reserve(standing.frozen.bytes(), &room).map(|()| old);
        let revision = standing.assignments.revision(standing.index);
        let pin = Arc::new(Pin { scope, standing, revision, room, old: Mutex::new(old) });
        let mut all = self.all.lock();
        all.retain(|pin| pin.strong_count() > 0);
        all.push(Arc::downgrade(&pin));
        self.has_any.store(true, Ordering::Relaxed);
        pin
    }

    /// Call this with the stored record of a key and its replacement, before the engine has that.
    pub(in crate::kv) fn keep(&self, key: &[u8], old: Option<&Record>, new: Option<&Record>) {
        if self.has_any.load(Ordering::Relaxed) {
            let mut all = self.all.lock();
            all.retain(|pin| pin.upgrade().inspect(|pin| pin.keep(key, old, new)).is_some());
            self.has_any.store(!all.is_empty(), Ordering::Relaxed);
        }
    }

    pub(in crate::kv) fn end_all(&self) {
        for pin in self.all.lock().drain(..).filter_map(|pin| pin.upgrade()) {
            *pin.old.lock() = Err(Ending::Replaced);
        }
    }
}

/// Read a pin with a view that is newer than it, and then ask whether it [has ended](Pin::ending). If so, the result is wrong.
#[derive(Debug)]
pub struct Pin {
    scope: Scope,
    standing: Standing,
    /// The revision of the last entry before the pin.
    revision: u64,
    room: Room,
    old: Mutex<Result<OldRecords, Ending>>,
}

/// An old record, encoded as in the engine, and so with a checksum.
#[derive(Debug, Clone)]
enum Old {
    /// The key did not exist. An intent from before the pin has created it, with a revision from before the pin.
    Absent,
    InMemory(Arc<[u8]>),
    InOverflow {
        offset: u64,
        length: u32,
    },
}

#[derive(Debug, Default)]
struct OldRecords {
    records: BTreeMap<Box<[u8]>, Old>,
    reservations: Vec<Reservation>,
    /// How much of the reservations is unused.
    free_bytes: usize,
}

impl OldRecords {
    fn reserve(&mut self, bytes: usize, room: &Room) -> Result<(), Ending> {
        if self.free_bytes < bytes {
            let amount = bytes.max(PIECE_BYTES);
            self.reservations.push(room.memory.reserve(room.user, amount).ok_or(Ending::Memory)?);
            self.free_bytes += amount;
        }
        self.free_bytes -= bytes;
        Ok(())
    }
}

impl Pin {
    pub fn index(&self) -> u64 {
        self.standing.index
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Returns whether the partition had this key. After a split, it has records of the other half for a while.
    pub fn holds(&self, key: &[u8]) -> bool {
        self.standing.assignment.is_some_and(|assignment| assignment.contains(placement::hash(key)))
    }

    pub fn ending(&self) -> Option<Ending> {
        self.old.lock().as_ref().err().copied()
    }

    fn is_created_later(&self, record: &Record) -> bool {
        record.create_revision > self.revision
    }

    fn keep(&self, key: &[u8], record: Option<&Record>, new: Option<&Record>) {
        let is_unseen = record.into_iter().chain(new).all(|record| self.is_created_later(record));
        if is_unseen || !self.scope.contains(key) || !self.holds(key) {
            return;
        }
        let mut state = self.old.lock();
        let Some(old) = state.as_mut().ok().filter(|old| !old.records.contains_key(key)) else { return };
        let kept = record.map_or(Old::Absent, |record| self.store(key, record));
        let record_bytes = match &kept {
            Old::InMemory(encoded) => ALLOCATION_BYTES + encoded.len(),
            Old::Absent | Old::InOverflow { .. } => 0,
        };
        match old.reserve(ENTRY_BYTES + key.len() + record_bytes, &self.room) {
            Ok(()) => drop(old.records.insert(key.into(), kept)),
            Err(ending) => *state = Err(ending),
        }
    }

    fn store(&self, key: &[u8], record: &Record) -> Old {
        let encoded = encode_stored(key, 0, Some(record));
        match self.room.overflow.append(&encoded) {
            Some(offset) => Old::InOverflow { offset, length: encoded.len() as u32 },
            None => Old::InMemory(encoded[..].into()),
        }
    }

    /// Ends the pin if the record can't be read.
    fn load(&self, key: &[u8], old: Old) -> Option<Record> {
        let encoded = match old {
            Old::Absent => return None,
            Old::InMemory(encoded) => Some(Bytes::from_owner(encoded)),
            Old::InOverflow { offset, length } => self.room.overflow.read(offset, length as usize),
        };
        let record = live(key, encoded).ok().flatten();
        if record.is_none() {
            *self.old.lock() = Err(Ending::Unreadable);
        }
        record
    }

    pub fn get(&self, view: &KeyspaceView, key: &[u8]) -> Result<Option<Record>, StateError> {
        let old = self.old.lock().as_ref().ok().and_then(|old| old.records.get(key).cloned());
        let stored = old.map_or_else(|| stored_in(view, key), |old| Ok(self.load(key, old)))?;
        Ok(self.as_seen(key, stored))
    }

    /// Like [`entries`](crate::kv::entries). The range must not be empty.
    pub fn entries<'a>(
        &'a self,
        view: &'a KeyspaceView,
        keys: &'a Keys,
        order: Order,
    ) -> impl Iterator<Item = Result<Entry, StateError>> + 'a {
        let mut current = view.entries(record_range(keys), order).peekable();
        // An old record that is added from now on is equal to the one in the view, so it does not matter whether it is found.
        let mut old = self.next_old(keys, None, order);
        let merged = std::iter::from_fn(move || {
            let comes_first = |pair: &rushkv_storage::Result<rushkv_storage::Entry>| match (pair, &old) {
                (Ok((key, _)), Some((old_key, _))) if order == Order::Ascending => key[1..] < old_key[..],
                (Ok((key, _)), Some((old_key, _))) => key[1..] > old_key[..],
                _ => true,
            };
            if let Some(pair) = current.next_if(comes_first) {
                return Some(pair.map_err(StateError::from).and_then(decode_entry));
            }
            let (key, kept) = old.take()?;
            let record = self.load(&key, kept);
            current.next_if(|pair| pair.as_ref().is_ok_and(|(replaced, _)| replaced[1..] == key[..]));
            old = self.next_old(keys, Some(&key), order);
            Some(Ok((key, record)))
        });
        merged.map(|entry| {
            let (key, stored) = entry?;
            let seen = self.as_seen(&key, stored);
            Ok((key, seen))
        })
    }

    /// Returns the first old record in a range that follows `last`.
    fn next_old(&self, keys: &Keys, last: Option<&[u8]>, order: Order) -> Option<(Bytes, Old)> {
        let state = self.old.lock();
        let records = &state.as_ref().ok()?.records;
        let found = match order {
            Order::Ascending => {
                let low = last.map_or(Bound::Included(&keys.start[..]), Bound::Excluded);
                records.range::<[u8], _>((low, Bound::Unbounded)).next()
            }
            Order::Descending => {
                let high = last.or(keys.upper()).map_or(Bound::Unbounded, Bound::Excluded);
                records.range::<[u8], _>((Bound::Unbounded, high)).next_back()
            }
        };
        found
            .filter(|(key, _)| keys.contains(key))
            .map(|(key, old)| (Bytes::copy_from_slice(key), old.clone()))
    }

    /// Converts a stored record to what a read would have returned at the time of the pin.
    fn as_seen(&self, key: &[u8], stored: Option<Record>) -> Option<Record> {
        let Standing { time, frozen, .. } = &self.standing;
        stored
            .filter(|record| !self.is_created_later(record) && self.holds(key))?
            .at(frozen.time_of(key, *time))
    }
}
