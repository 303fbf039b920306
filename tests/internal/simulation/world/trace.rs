//! Records the events of a run. It keeps a hash of all events, and the latest events for error messages.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::hash::{Hash, Hasher};

use crate::raft::{Class, Route};
use crate::types::{LogKey, NodeId};

/// Number of events that are printed after a violation.
const SHOWN: usize = 400;

/// An event of the simulation.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Event {
    /// A task was polled.
    Polled(u64),
    Sent(Route, Class, u64),
    Delivered(Route, Class, u64),
    Answered(Route, Class, Result<u64, String>),
    /// One node has called another.
    Forwarded(NodeId, NodeId),
    /// Pending disk operations became durable.
    Synced(NodeId, usize),
    Opened(LogKey),
    Applied(LogKey, u64, u64),
    /// A snapshot was installed.
    Installed(LogKey),
    Leads(LogKey, u64),
    Called(u32, String),
    Returned(u32, String),
    /// A fault, a membership change or another message.
    Note(String),
}

/// The events of a run.
#[derive(Debug, Default)]
pub struct Trace {
    count: Cell<u64>,
    hash: Cell<u64>,
    last: RefCell<VecDeque<(u64, Event)>>,
    /// Whether to print each event immediately.
    verbose: bool,
}

impl Trace {
    pub fn new(verbose: bool) -> Trace {
        Trace { verbose, ..Trace::default() }
    }

    pub fn record(&self, now_ms: u64, event: Event) {
        let mut hasher = Fnv(self.hash.get());
        (now_ms, &event).hash(&mut hasher);
        self.hash.set(hasher.finish());
        self.count.set(self.count.get() + 1);
        if matches!(event, Event::Polled(_)) {
            return;
        }
        if self.verbose {
            println!("{:9.3} {event:?}", now_ms as f64 / 1e3);
        }
        let mut last = self.last.borrow_mut();
        if last.len() == SHOWN {
            last.pop_front();
        }
        last.push_back((now_ms, event));
    }

    /// Returns the number of events.
    pub fn count(&self) -> u64 {
        self.count.get()
    }

    /// Returns the hash of all events.
    pub fn hash(&self) -> u64 {
        self.hash.get()
    }

    pub fn last(&self) -> String {
        let lines = self.last.borrow();
        lines.iter().map(|(ms, event)| format!("{:9.3} {event:?}\n", *ms as f64 / 1e3)).collect()
    }
}

/// The FNV-1a hash function, with a faster variant for 64-bit integers.
#[derive(Debug, Clone, Copy)]
pub struct Fnv(u64);

impl Default for Fnv {
    fn default() -> Fnv {
        Fnv(0xCBF2_9CE4_8422_2325)
    }
}

impl Hasher for Fnv {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01B3);
        }
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0 ^ number).wrapping_mul(0x0000_0100_0000_01B3).rotate_left(29);
    }
}

pub fn hash_of(bytes: &[u8]) -> u64 {
    let mut hasher = Fnv::default();
    hasher.write(bytes);
    hasher.finish()
}
