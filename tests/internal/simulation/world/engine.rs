//! An in-memory storage engine. A crash loses writes since the last checkpoint: either all batches after a random one,
//! or, as with sled, any subset of the batches.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::rng::Rng;
use crate::storage::{Batch, Engine, KeyRange, Kind, Order, Pair, Result, Sizes, View, Write};

type Map = BTreeMap<Bytes, Bytes>;

#[derive(Debug, Default)]
struct State {
    now: Arc<Map>,
    checkpoint: Arc<Map>,
    /// Batches written since the checkpoint.
    batches: Vec<Vec<Write>>,
}

/// The engine of one node, between a start and the next crash. Clones share their state.
#[derive(Debug, Clone)]
pub struct SimEngine {
    recovers_prefix: bool,
    /// Makes the node read on other threads, and ahead of its applies.
    has_slow_reads: bool,
    state: Arc<Mutex<State>>,
}

fn apply(map: &mut Map, writes: &[Write]) {
    for write in writes {
        match write {
            Write::Put(key, value) => drop(map.insert(key.clone(), value.clone())),
            Write::Delete(key) => drop(map.remove(key)),
        }
    }
}

impl SimEngine {
    pub fn new(recovers_prefix: bool, has_slow_reads: bool) -> SimEngine {
        SimEngine { recovers_prefix, has_slow_reads, state: Arc::default() }
    }

    /// Returns an engine with the data that survives a crash.
    pub fn crash(&self, rng: &Rng) -> SimEngine {
        let state = self.state.lock();
        let mut map = Map::clone(&state.checkpoint);
        let prefix = rng.below(state.batches.len() as u64 + 1) as usize;
        let kept = *rng.pick(&[10, 50, 95]);
        for (at, batch) in state.batches.iter().enumerate() {
            let survives = if self.recovers_prefix { at < prefix } else { rng.chance(kept) };
            if survives {
                apply(&mut map, batch);
            }
        }
        let now = Arc::new(map);
        let state = State { checkpoint: now.clone(), now, batches: Vec::new() };
        SimEngine { state: Arc::new(Mutex::new(state)), ..*self }
    }

    fn map(&self) -> Arc<Map> {
        self.state.lock().now.clone()
    }
}

impl Engine for SimEngine {
    fn kind(&self) -> Kind {
        Kind::Memory
    }

    fn recovers_prefix(&self) -> bool {
        self.recovers_prefix
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.state.lock().now.get(key).cloned())
    }

    fn reads_are_fast(&self) -> bool {
        !self.has_slow_reads
    }

    fn write(&self, writes: &[Write]) -> Result<()> {
        let mut state = self.state.lock();
        apply(Arc::make_mut(&mut state.now), writes);
        state.batches.push(writes.to_vec());
        Ok(())
    }

    fn view(&self) -> Result<Box<dyn View>> {
        Ok(Box::new(SimView(self.map())))
    }

    fn delete_range(&self, range: KeyRange) -> Result<()> {
        let mut batch = Batch::default();
        for (key, _) in self.map().range(range) {
            batch.delete(key.clone());
        }
        self.apply(batch)
    }

    fn checkpoint(&self) -> Result<()> {
        let mut state = self.state.lock();
        state.checkpoint = state.now.clone();
        state.batches.clear();
        Ok(())
    }

    fn sizes(&self) -> Result<Sizes> {
        Ok(Sizes::default())
    }

    fn close(&self) -> Result<()> {
        self.checkpoint()
    }
}

struct SimView(Arc<Map>);

impl View for SimView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, range: KeyRange, order: Order) -> Box<dyn Iterator<Item = Result<Pair>> + Send + '_> {
        let is_empty = match (&range.0, &range.1) {
            (Bound::Included(low) | Bound::Excluded(low), Bound::Included(high) | Bound::Excluded(high)) => {
                low > high || (low == high && range.0 != range.1)
            }
            _ => false,
        };
        if is_empty {
            return Box::new(std::iter::empty());
        }
        let pairs = self.0.range(range).map(|(key, value)| Ok((key.clone(), value.clone())));
        match order {
            Order::Ascending => Box::new(pairs),
            Order::Descending => Box::new(pairs.rev()),
        }
    }
}
