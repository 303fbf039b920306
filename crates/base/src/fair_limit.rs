//! Shares a limit among users, by one rule: each may hold a [`Fraction`] of what the others leave. So there is always room for
//! the next one ("dynamic thresholds", Choudhury and Hahne, 1998).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Debug, Clone, Copy)]
pub enum Fraction {
    Quarter = 1,
    Half = 2,
    ThreeQuarters = 3,
}

impl Fraction {
    /// Returns how much of `max` one user may hold, if the others hold `others`.
    pub fn of_rest(self, max: usize, others: usize) -> usize {
        (max.saturating_sub(others) * self as usize).div_ceil(4)
    }
}

/// How much of something each holder has.
#[derive(Debug, Default)]
pub struct Holdings<K> {
    total: usize,
    by_holder: BTreeMap<K, usize>,
}

impl<K: Ord> Holdings<K> {
    pub fn total(&self) -> usize {
        self.total
    }

    pub fn of(&self, holder: &K) -> usize {
        self.by_holder.get(holder).copied().unwrap_or(0)
    }

    /// Returns how much more of `max` a holder may take.
    pub fn room(&self, holder: &K, fraction: Fraction, max: usize) -> usize {
        let own = self.of(holder);
        fraction.of_rest(max, self.total - own).saturating_sub(own)
    }

    pub fn add(&mut self, holder: K, amount: usize) {
        self.total += amount;
        *self.by_holder.entry(holder).or_default() += amount;
    }

    pub fn remove(&mut self, holder: &K, amount: usize) {
        self.total -= amount;
        match self.by_holder.get_mut(holder) {
            Some(own) if *own > amount => *own -= amount,
            _ => drop(self.by_holder.remove(holder)),
        }
    }
}

/// The hash of a user's name, or `None` for the node itself.
pub type Holder = Option<u64>;

/// A limit with reservations, of which a user may hold three quarters of the rest.
#[derive(Debug)]
pub struct FairLimit {
    max: usize,
    /// Those of users, and those of the node. It has a second limit of the same size, so that no user can delay its work.
    held: Mutex<[Holdings<Holder>; 2]>,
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
        let held = &mut self.held.lock()[usize::from(holder.is_none())];
        if amount > held.room(&holder, Fraction::ThreeQuarters, self.max) {
            return None;
        }
        held.add(holder, amount);
        Some(Reservation { limit: self.clone(), holder, amount })
    }

    pub fn is_unused(&self) -> bool {
        self.held.lock().iter().all(|held| held.total() == 0)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.limit.held.lock()[usize::from(self.holder.is_none())].remove(&self.holder, self.amount);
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
