//! Proposals whose command the leader computes from its records, just before it appends them. Replicas apply the result
//! without reading other keys, so a replay stays correct (invariant 23).

use std::collections::BTreeMap;

use bytes::Bytes;
use rushkv_storage::{self as storage, Entry, KeyRange, Order};

use super::state::state_machine::blocking;
use super::{Keyspace, KeyspaceView};

/// Returns the command for the log index [`Overlay::index`]. The state machine must refuse that command at any other index,
/// because the procedure has then not seen all entries before it.
pub type Procedure = Box<dyn FnOnce(&mut Overlay) -> Bytes + Send>;

/// A batch takes no more procedures once they have read and written this many bytes, because all proposals wait for it.
const COST_MAX: usize = 4 * 1024 * 1024;

/// Looking up a key takes about as long as copying this many bytes.
const KEY_COST: usize = 1024;

/// The records as they will be once the earlier procedures of the same batch have been applied.
#[derive(Debug)]
pub struct Overlay {
    /// The log index at which the current procedure runs.
    pub index: u64,
    /// Its partition time, or 0 if nothing depends on the time.
    pub time: u64,
    /// The term in which the entry is appended, if it is.
    pub term: u64,
    /// The log indexes of the locks that earlier procedures of the batch have ended. The overlay has their records.
    pub released: Vec<u64>,
    /// For each tag of a [convoy](super::Demand::convoy), what its last procedure has noted for the next one.
    pub locked: BTreeMap<u64, Bytes>,
    keyspace: Keyspace,
    view: Option<KeyspaceView>,
    overlay: BTreeMap<Bytes, Option<Bytes>>,
    cost: usize,
}

impl Overlay {
    /// Without a view, `keyspace` must not change while it is read.
    pub fn new(keyspace: Keyspace, view: Option<KeyspaceView>, index: u64) -> Overlay {
        Overlay {
            index,
            time: 0,
            term: 0,
            released: Vec::new(),
            locked: BTreeMap::new(),
            keyspace,
            view,
            overlay: BTreeMap::new(),
            cost: 0,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.cost >= COST_MAX
    }

    /// Runs a procedure at the next index.
    pub(super) fn run(&mut self, procedure: Procedure, time: u64) -> Bytes {
        (self.index, self.time) = (self.index + 1, time);
        if rushkv_base::runtime::injected!(NoOverlay) {
            self.overlay.clear();
        }
        procedure(self)
    }

    pub fn get(&mut self, key: &[u8]) -> storage::Result<Option<Bytes>> {
        let value = match (self.overlay.get(key), &self.view) {
            (Some(value), _) => value.clone(),
            (None, Some(view)) => view.get(key)?,
            (None, None) => self.keyspace.get_in_task(key)?,
        };
        self.cost += KEY_COST + value.as_ref().map_or(0, Bytes::len);
        Ok(value)
    }

    pub fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        self.cost += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.overlay.insert(key, value);
    }

    /// Passes the entries in a range, which must not be empty, to `visit` until it returns false. They include the deleted
    /// keys that it has to step over.
    pub fn scan(
        &mut self,
        range: KeyRange,
        order: Order,
        mut visit: impl FnMut(Entry) -> bool,
    ) -> storage::Result<()> {
        let is_ascending = order == Order::Ascending;
        let mut written = self.overlay.range(range.clone());
        let mut written =
            std::iter::from_fn(|| if is_ascending { written.next() } else { written.next_back() }).peekable();
        // A scan can take long, and the heartbeats may need this thread.
        blocking(|| {
            let view = match &mut self.view {
                Some(view) => view,
                none => none.insert(self.keyspace.view()?),
            };
            let mut stored = view.entries(range, order);
            let mut next = stored.next().transpose()?;
            loop {
                let comes_first = |key: &Bytes| {
                    next.as_ref().is_none_or(|(next, _)| key == next || (key < next) == is_ascending)
                };
                let (key, value) = match (written.next_if(|(key, _)| comes_first(key)), &next) {
                    (Some((key, value)), _) => (key.clone(), value.clone()),
                    (None, Some((key, value))) => (key.clone(), value.clone()),
                    (None, None) => return Ok(()),
                };
                self.cost += KEY_COST + value.as_ref().map_or(0, Bytes::len);
                if !visit((key.clone(), value)) {
                    return Ok(());
                }
                if next.as_ref().is_some_and(|(next, _)| *next == key) {
                    next = stored.next().transpose()?;
                }
            }
        })
    }
}
