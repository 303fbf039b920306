//! The cache for entry payloads. It limits its memory use by evicting the oldest durable payloads, across all logs.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::group_log::{Cell, Location, State};

/// The durable entries `first..=last` of a log, whose payloads may be in memory.
#[derive(Debug)]
struct Span {
    cell: Arc<Cell>,
    first: u64,
    last: u64,
}

/// The cached payloads, in eviction order. Purged and truncated entries stay in the list until the next cleanup, so the
/// list can be about twice as long as necessary.
#[derive(Debug)]
pub(super) struct Cache {
    limit: usize,
    bytes: Arc<AtomicUsize>,
    spans: VecDeque<Span>,
    clean_at: usize,
}

/// Minimum length of the list before it is cleaned up.
const CLEAN_MIN: usize = 4096;

impl Cache {
    pub(super) fn new(limit: usize) -> Cache {
        Cache { limit, bytes: Arc::default(), spans: VecDeque::new(), clean_at: CLEAN_MIN }
    }

    /// Returns the counter of payload bytes in memory, durable or not. All code that adds or removes payloads must
    /// update it.
    pub(super) fn bytes(&self) -> Arc<AtomicUsize> {
        self.bytes.clone()
    }

    pub(super) fn used(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Adds the entries `first..=last`, which have become durable.
    pub(super) fn push(&mut self, cell: &Arc<Cell>, first: u64, last: u64) {
        match self.spans.back_mut() {
            Some(span)
                if Arc::ptr_eq(&span.cell, cell) && span.last + 1 == first && last - span.first < 64 =>
            {
                span.last = last;
            }
            _ => self.spans.push_back(Span { cell: cell.clone(), first, last }),
        }
        if self.spans.len() >= self.clean_at {
            self.spans.retain(|span| {
                let state = span.cell.lock();
                (span.first..=span.last).any(|index| is_evictable(&state, index))
            });
            self.clean_at = CLEAN_MIN.max(2 * self.spans.len());
        }
    }

    /// Evicts payloads until the memory limit is met, or no durable ones are left.
    pub(super) fn evict(&mut self) {
        while self.used() > self.limit
            && let Some(span) = self.spans.pop_front()
        {
            let mut state = span.cell.lock();
            for index in span.first..=span.last {
                if is_evictable(&state, index)
                    && let Some(payload) = state.slot_mut(index).and_then(|slot| slot.payload.take())
                {
                    self.bytes.fetch_sub(payload.len(), Ordering::Relaxed);
                }
            }
        }
    }
}

fn is_evictable(state: &State, index: u64) -> bool {
    state.slot(index).is_some_and(|slot| {
        matches!(slot.location, Location::Durable { .. })
            && slot.payload.as_ref().is_some_and(|payload| !payload.is_empty())
    })
}
