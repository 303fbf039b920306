//! How many partitions a cluster needs. Each one makes batches smaller, so this is as few as will do.

use rushkv_base::limits::PARTITIONS_MAX;

use super::Candidate;
use super::quota::Shares;

/// A larger partition takes too long to move.
const BYTES_MAX: u64 = 4 << 30;

/// Very different weights could otherwise require thousands of partitions.
const PER_NODE_MAX: usize = 8;

/// The number, size and set hash of the records that a split moves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, borsh::BorshSerialize, borsh::BorshDeserialize)]
pub struct Tally {
    pub keys: u64,
    pub bytes: u64,
    pub hash: u64,
}

impl Tally {
    #[must_use]
    pub fn plus(self, other: Tally) -> Tally {
        Tally {
            keys: self.keys + other.keys,
            bytes: self.bytes + other.bytes,
            hash: self.hash.wrapping_add(other.hash),
        }
    }

    #[must_use]
    pub fn minus(self, other: Tally) -> Tally {
        Tally {
            keys: self.keys.saturating_sub(other.keys),
            bytes: self.bytes.saturating_sub(other.bytes),
            hash: self.hash.wrapping_sub(other.hash),
        }
    }
}

/// Returns the smallest power of two, from `least` on, with which `bytes` of data fit.
pub fn partitions_for_data(bytes: u64, least: u32) -> u32 {
    smallest(|count| count >= least && bytes <= u64::from(count) * BYTES_MAX)
}

/// Returns the smallest power of two, from `least` on, with which each member leads a partition and holds at most 1.25 times
/// its share, and with which `bytes` of data fit.
pub fn partitions_needed(members: &[Candidate], replicas: u32, bytes: u64, least: u32) -> u32 {
    let members: Vec<&Candidate> = members.iter().collect();
    let is_balanced = |partitions: usize| {
        partitions >= PER_NODE_MAX * members.len() || Shares::new(&members, partitions, replicas).are_even()
    };
    let least = partitions_for_data(bytes, least);
    smallest(|count| count >= least && is_balanced(count as usize))
}

fn smallest(suffices: impl Fn(u32) -> bool) -> u32 {
    let mut counts = (0..PARTITIONS_MAX.ilog2()).map(|exponent| 1 << exponent);
    counts.find(|count| suffices(*count)).unwrap_or(PARTITIONS_MAX)
}
