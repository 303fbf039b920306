//! Delays the writes to a scope for a moment, so that a pass can succeed. Holds exist only in the memory of a leader.

use std::cell::LazyCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use parking_lot::Mutex;
use rushkv_base::fair_limit::{FairLimit, Holder, Reservation};
use rushkv_raft::{Footprint, Needs};
use tokio::time::Instant;

use super::Scope;
use crate::kv::txn::slices::spans;

/// The longest hold. The renewal of a client's lock of 3 s has one second, which must also be enough for its commit.
pub const HOLD_MAX: Duration = Duration::from_millis(640);

/// The size of a partition's holds. That is 128 small ones, each of which the gate compares with each proposal.
const BYTES_MAX: usize = 2 * 1024 * 1024;
const BYTES_MIN: usize = 16 * 1024;

/// A request for a hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Hold {
    /// A random number, by which later passes and the Release name the hold.
    pub number: u64,
    /// How long it lasts without a Release, in milliseconds.
    pub limit_ms: u32,
}

/// The holds of one replica.
#[derive(Debug)]
pub struct Holds {
    /// While this is set, the gate reads nothing else.
    is_empty: AtomicBool,
    placed: Mutex<Vec<Arc<Placed>>>,
    memory: Arc<FairLimit>,
}

#[derive(Debug)]
pub(in crate::kv::txn) struct Placed {
    number: u64,
    scope: Scope,
    at: Instant,
    until: Instant,
    _memory: Reservation,
}

impl Default for Holds {
    fn default() -> Holds {
        Holds { is_empty: AtomicBool::new(true), placed: Mutex::default(), memory: FairLimit::new(BYTES_MAX) }
    }
}

impl Holds {
    /// Places a hold, unless it exists, or its user has too many. The reader then benefits from the others, or tries again.
    pub fn place(&self, Hold { number, limit_ms }: Hold, scope: &Scope, user: Holder) {
        let now = Instant::now();
        let mut placed = self.placed.lock();
        placed.retain(|hold| now < hold.until);
        if placed.iter().all(|hold| hold.number != number)
            && let Some(memory) = self.memory.reserve(user, scope.bytes().max(BYTES_MIN))
        {
            let until = now + HOLD_MAX.min(Duration::from_millis(limit_ms.into()));
            placed.push(Arc::new(Placed { number, scope: scope.clone(), at: now, until, _memory: memory }));
        }
        self.is_empty.store(placed.is_empty(), Ordering::SeqCst);
    }

    pub(in crate::kv::txn) fn remove(&self, number: u64) {
        self.placed.lock().retain(|hold| hold.number != number);
    }

    pub(in crate::kv::txn) fn is_empty(&self) -> bool {
        self.is_empty.load(Ordering::SeqCst)
    }

    /// Forgets the holds whose time is over, and returns the others.
    pub(in crate::kv::txn) fn current(&self, now: Instant) -> Vec<Arc<Placed>> {
        if self.is_empty() {
            return Vec::new();
        }
        let mut placed = self.placed.lock();
        placed.retain(|hold| now < hold.until);
        self.is_empty.store(placed.is_empty(), Ordering::SeqCst);
        placed.clone()
    }
}

/// Returns whether one of the holds delays a proposal that has been held `since` then. None delays the end of an intent, for
/// which its reader may be waiting.
pub(in crate::kv::txn) fn delays(holds: &[Arc<Placed>], needs: &Needs, since: Instant) -> bool {
    let Some(Footprint { written, .. }) = needs.footprint() else { return false };
    // Validate knows only the spans of an intent.
    let spans = LazyCell::new(|| spans(written.iter()));
    holds.iter().filter(|hold| hold.at <= since).map(|hold| &hold.scope).any(|scope| match needs {
        // Any entry can advance the time, and so make a record expire. Only readers of all keys may prevent that.
        _ if scope.is_everything() => true,
        Needs::Lock(_) => spans.values().any(|span| scope.overlaps(span)),
        _ => written.iter().any(|key| scope.contains(key)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Keys;
    use crate::kv::txn::slices::footprint_of_writes;

    fn delays(holds: &Holds, needs: &Needs) -> bool {
        let now = Instant::now();
        super::delays(&holds.current(now), needs, now)
    }

    #[tokio::test(start_paused = true)]
    async fn a_hold_delays_only_its_own_keys_and_only_briefly() {
        let holds = Holds::default();
        let hold = Hold { number: 1, limit_ms: u32::MAX };
        holds.place(hold, &Scope::new(vec![Keys::one("guest/{stock}")]), Some(1));
        let writing =
            |keys: &[&'static str]| footprint_of_writes(keys.iter().map(|key| (*key).into()).collect());
        assert!(delays(&holds, &Needs::Decide(writing(&["guest/{stock}"]))));
        assert!(!delays(&holds, &Needs::Lock(writing(&["stock"]))), "the tag is the same, but not the key");
        let around = writing(&["a/{stock}", "z/{stock}"]);
        assert!(delays(&holds, &Needs::Lock(around.clone())) && !delays(&holds, &Needs::Write(around)));

        holds.place(Hold { number: 2, ..hold }, &Scope::everything(), None);
        assert!(delays(&holds, &Needs::Write(writing(&[]))));
        assert!(!delays(&holds, &Needs::Release) && !delays(&holds, &Needs::Everything));
        tokio::time::advance(HOLD_MAX).await;
        assert!(!delays(&holds, &Needs::Write(writing(&[]))) && holds.is_empty());
    }
}
