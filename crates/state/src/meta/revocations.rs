//! The tokens that were revoked or have expired, so that neither a declaration nor a restore brings them back.

use std::collections::{BTreeSet, VecDeque};

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::limits::REVOCATIONS_MAX;
use rushkv_protocol::token::TokenHash;

use super::Token;

/// The [start](TokenHash::start) of each hash, oldest first. The limit is applied by all nodes, so changing it requires a new
/// cluster version.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Revocations {
    /// These may still be in a file that automation applies, so they are forgotten last.
    pub declared: VecDeque<u64>,
    pub others: VecDeque<u64>,
}

impl Revocations {
    pub fn contains(&self, hash: &TokenHash) -> bool {
        self.declared.contains(&hash.start()) || self.others.contains(&hash.start())
    }

    pub(super) fn add(&mut self, token: &Token) {
        let list = if token.is_declared { &mut self.declared } else { &mut self.others };
        list.push_back(token.hash.start());
        self.trim();
    }

    /// Adds the revocations of a backup.
    pub(super) fn add_older(&mut self, older: Revocations) {
        for (list, older) in [(&mut self.declared, older.declared), (&mut self.others, older.others)] {
            let known: BTreeSet<u64> = list.iter().copied().collect();
            *list = older.into_iter().filter(|start| !known.contains(start)).chain(list.drain(..)).collect();
        }
        self.trim();
    }

    fn trim(&mut self) {
        while self.declared.len() + self.others.len() > REVOCATIONS_MAX {
            self.others.pop_front().or_else(|| self.declared.pop_front());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(number: usize, is_declared: bool) -> Token {
        let hash = TokenHash::from_bytes(std::array::from_fn(|at| (number as u64).to_be_bytes()[at % 8]));
        Token { hash, created_at: 0, expires_at: None, is_declared }
    }

    #[test]
    fn tokens_that_were_never_declared_are_forgotten_first() {
        let mut all = Revocations::default();
        let known = |all: &Revocations, numbers: [usize; 3]| {
            numbers.map(|number| all.contains(&token(number, false).hash))
        };
        (0..=REVOCATIONS_MAX).for_each(|number| all.add(&token(number, number == 0)));
        assert_eq!(known(&all, [0, 1, 2]), [true, false, true]);
        (1..=REVOCATIONS_MAX).for_each(|number| all.add(&token(REVOCATIONS_MAX + number, true)));
        assert_eq!(known(&all, [0, REVOCATIONS_MAX, REVOCATIONS_MAX + 1]), [false, false, true]);
    }
}
