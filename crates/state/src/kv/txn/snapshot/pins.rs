//! Keeps a scope of one partition readable as it was at one log index.
//!
//! A view of the engine would do that, too. But fjall keeps all later writes of the node in memory for it, and all replaced files on
//! disk. A pin has only the first old record of each key in its scope that changes. A read opens a new view, and lays these over it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use rushkv_base::fair_limit::{FairLimit, Holder, Reservation};
use rushkv_raft::KeyspaceView;
use rushkv_storage::{Order, Pair};

use super::{Scope, Standing};
use crate::kv::read::{live, record_range, stored_in};
use crate::kv::{Keys, Record, StateError};
use crate::placement;

/// The memory that an old record needs besides its key and its value, including its share of the tree.
const RECORD_BYTES: usize = 192;

/// Memory is reserved in pieces of at least this size.
const PIECE_BYTES: usize = 4 * 1024;

/// Why a pin can no longer be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// Its user has no more memory for old records.
    Memory,
    /// The replica has got other records, without applying the entries in between.
    Replaced,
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
    pub fn add(&self, scope: Scope, standing: Standing, memory: Arc<FairLimit>, user: Holder) -> Arc<Pin> {
        let standing = Standing { writers: Vec::new(), ..standing };
        let mut old = OldRecords::default();
        let old = old.reserve(standing.frozen.bytes(), &memory, user).map(|()| old);
        let pin = Arc::new(Pin { scope, standing, memory, user, old: Mutex::new(old) });
        let mut all = self.all.lock();
        all.retain(|pin| pin.strong_count() > 0);
        all.push(Arc::downgrade(&pin));
        self.has_any.store(true, Ordering::Relaxed);
        pin
    }

    /// Call this with the stored record of a key, before the engine has its replacement.
    pub(in crate::kv) fn keep(&self, key: &[u8], old: Option<&Record>) {
        if self.has_any.load(Ordering::Relaxed) {
            let mut all = self.all.lock();
            all.retain(|pin| pin.upgrade().inspect(|pin| pin.keep(key, old)).is_some());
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
    memory: Arc<FairLimit>,
    user: Holder,
    old: Mutex<Result<OldRecords, Ending>>,
}

#[derive(Debug, Default)]
struct OldRecords {
    /// `None` stands for a key that did not exist.
    records: BTreeMap<Bytes, Option<Record>>,
    reservations: Vec<Reservation>,
    /// How much of the reservations is unused.
    free_bytes: usize,
}

impl OldRecords {
    fn reserve(&mut self, bytes: usize, memory: &Arc<FairLimit>, user: Holder) -> Result<(), Ending> {
        if self.free_bytes < bytes {
            let amount = bytes.max(PIECE_BYTES);
            self.reservations.push(memory.reserve(user, amount).ok_or(Ending::Memory)?);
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

    fn keep(&self, key: &[u8], record: Option<&Record>) {
        if !self.scope.contains(key) || !self.holds(key) {
            return;
        }
        let mut state = self.old.lock();
        let Some(old) = state.as_mut().ok().filter(|old| !old.records.contains_key(key)) else { return };
        let bytes = RECORD_BYTES + key.len() + record.map_or(0, |record| record.value.len());
        if let Err(ending) = old.reserve(bytes, &self.memory, self.user) {
            *state = Err(ending);
            return;
        }
        // A slice could keep a whole log entry or block in memory.
        let copy =
            |record: &Record| Record { value: Bytes::copy_from_slice(&record.value), ..record.clone() };
        old.records.insert(Bytes::copy_from_slice(key), record.map(copy));
    }

    pub fn get(&self, view: &KeyspaceView, key: &[u8]) -> Result<Option<Record>, StateError> {
        let old = self.old.lock().as_ref().ok().and_then(|old| old.records.get(key).cloned());
        let stored = old.map_or_else(|| stored_in(view, key), Ok)?;
        Ok(self.as_seen(key, stored))
    }

    /// Iterates over the records in a range, which must not be empty.
    pub fn scan<'a>(
        &'a self,
        view: &'a KeyspaceView,
        keys: &'a Keys,
        order: Order,
    ) -> impl Iterator<Item = Result<(Bytes, Record), StateError>> + 'a {
        let mut current = view.scan(record_range(keys), order).peekable();
        // An old record that is added from now on is equal to the one in the view, so it does not matter whether it is found.
        let mut old = self.next_old(keys, None, order);
        let merged = std::iter::from_fn(move || {
            let comes_first = |pair: &rushkv_storage::Result<Pair>| match (pair, &old) {
                (Ok((key, _)), Some((old_key, _))) if order == Order::Ascending => key[1..] < old_key[..],
                (Ok((key, _)), Some((old_key, _))) => key[1..] > old_key[..],
                _ => true,
            };
            if let Some(pair) = current.next_if(comes_first) {
                let decode = |(key, value): Pair| Ok((key.slice(1..), live(&key[1..], Some(value))?));
                return Some(pair.map_err(StateError::from).and_then(decode));
            }
            let (key, record) = old.take()?;
            current.next_if(|pair| pair.as_ref().is_ok_and(|(replaced, _)| replaced[1..] == key[..]));
            old = self.next_old(keys, Some(&key), order);
            Some(Ok((key, record)))
        });
        merged.filter_map(|stored| {
            let seen = |(key, stored): (Bytes, _)| self.as_seen(&key, stored).map(|record| (key, record));
            stored.map(seen).transpose()
        })
    }

    /// Returns the first old record in a range that follows `last`.
    fn next_old(&self, keys: &Keys, last: Option<&[u8]>, order: Order) -> Option<(Bytes, Option<Record>)> {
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
        found.filter(|(key, _)| keys.contains(key)).map(|(key, record)| (key.clone(), record.clone()))
    }

    /// Converts a stored record to what a read would have returned at the time of the pin.
    fn as_seen(&self, key: &[u8], stored: Option<Record>) -> Option<Record> {
        let Standing { time, frozen, .. } = &self.standing;
        stored.filter(|_| self.holds(key))?.at(frozen.time_of(key, *time))
    }
}
