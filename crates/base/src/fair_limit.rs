//! Shares one limit among users, by the rule of the server's pools: a user may hold three quarters of what the others leave.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The hash of a user's name, or `None` for the node itself. The node has a second limit of the same size, so that no user
/// can delay its work.
pub type Holder = Option<u64>;

#[derive(Debug)]
pub struct FairLimit {
    max: usize,
    held: Mutex<BTreeMap<Holder, usize>>,
}

/// A part of a limit. Dropping it returns that part.
#[derive(Debug)]
pub struct Reservation {
    limit: Arc<FairLimit>,
    holder: Holder,
    amount: usize,
}

impl FairLimit {
    pub fn new(max: usize) -> Arc<FairLimit> {
        Arc::new(FairLimit { max, held: Mutex::default() })
    }

    /// Returns `None` if the holder's share has no room for `amount`.
    pub fn reserve(self: &Arc<Self>, holder: Holder, amount: usize) -> Option<Reservation> {
        let mut held = self.held.lock();
        let rivals =
            held.iter().filter(|(other, _)| **other != holder && other.is_some() == holder.is_some());
        let left = self.max - rivals.map(|(_, amount)| amount).sum::<usize>();
        let own = amount + held.get(&holder).unwrap_or(&0);
        if own > left - left / 4 {
            return None;
        }
        held.insert(holder, own);
        Some(Reservation { limit: self.clone(), holder, amount })
    }

    pub fn is_unused(&self) -> bool {
        self.held.lock().is_empty()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut held = self.limit.held.lock();
        match held.get_mut(&self.holder) {
            Some(own) if *own > self.amount => *own -= self.amount,
            _ => drop(held.remove(&self.holder)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_leaves_room_for_the_next_and_takes_none_from_the_node() {
        let limit = FairLimit::new(64);
        let fill = |holder| std::iter::from_fn(|| limit.reserve(holder, 1)).collect::<Vec<_>>();
        let held = [Some(0), Some(1), None, Some(2), Some(3), Some(4)].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [48, 12, 48, 3, 1, 0]);
        drop(held);
        assert!(limit.is_unused());
    }
}
