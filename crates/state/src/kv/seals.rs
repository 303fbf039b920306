//! Seals and halts of a partition. A partition is sealed while its single-node cluster is being dissolved, and halted
//! while its replicas differ and no majority agrees.
//!
//! Both are stored as ranges of log indexes instead of flags, because a replay of the log must reject the same writes
//! as the first run. After a crash, the replay may start from a state that already includes later seals.

use bytes::{BufMut, Bytes, BytesMut};
use rushkv_base::codec::{Malformed, Reader};

/// Maximum number of ranges to keep. A replay starts at the last checkpoint, and there are never more ranges than this
/// between two checkpoints.
const RANGES_MAX: usize = 64;

/// End of a range that is still open.
const OPEN: u64 = u64::MAX;

/// Ranges of log indexes in which writes are rejected, in ascending order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Seals {
    /// The log indexes of the commands that start and end each range.
    ranges: Vec<(u64, u64)>,
}

impl Seals {
    /// Returns whether a write at `index` is rejected.
    pub fn contains(&self, index: u64) -> bool {
        self.ranges.iter().any(|(from, until)| (*from..*until).contains(&index))
    }

    /// Returns whether the last range is still open.
    pub fn is_open(&self) -> bool {
        self.contains(OPEN - 1)
    }

    /// Starts a range at `index`.
    pub fn seal(&mut self, index: u64) {
        if self.contains(index) {
            return;
        }
        self.ranges.push((index, OPEN));
        self.ranges.sort_unstable();
        let excess = self.ranges.len().saturating_sub(RANGES_MAX);
        self.ranges.drain(..excess);
    }

    /// Ends the current range at `index`.
    pub fn unseal(&mut self, index: u64) {
        for (from, until) in &mut self.ranges {
            if (*from..*until).contains(&index) {
                *until = index;
            }
        }
    }

    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.ranges.len() * 16);
        for (from, until) in &self.ranges {
            out.put_u64_le(*from);
            out.put_u64_le(*until);
        }
        out.freeze()
    }

    pub fn decode(bytes: Bytes) -> Result<Seals, Malformed> {
        let mut input = Reader::new("seals", bytes);
        let mut seals = Seals::default();
        while input.remaining() > 0 {
            seals.ranges.push((input.u64()?, input.u64()?));
        }
        Ok(seals)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone, Copy)]
    enum Entry {
        Write,
        Seal,
        Unseal,
    }

    fn apply(seals: &mut Seals, index: u64, entry: Entry) -> Option<bool> {
        match entry {
            Entry::Write => return Some(seals.contains(index)),
            Entry::Seal => seals.seal(index),
            Entry::Unseal => seals.unseal(index),
        }
        None
    }

    proptest! {
        /// Applies a random log, and then replays it from a random checkpoint, starting with the state at that
        /// checkpoint or a later one.
        #[test]
        fn a_replay_rejects_the_same_writes(
            entries in prop::collection::vec(
                prop_oneof![Just(Entry::Write), Just(Entry::Seal), Just(Entry::Unseal)], 1..60),
            checkpoint: prop::sample::Index, ahead: prop::sample::Index,
        ) {
            let mut seals = Seals::default();
            let mut versions = vec![seals.clone()];
            let mut refused = Vec::new();
            for (at, entry) in entries.iter().enumerate() {
                refused.push(apply(&mut seals, at as u64 + 1, *entry));
                prop_assert_eq!(Seals::decode(seals.encode()).unwrap(), seals.clone());
                versions.push(seals.clone());
            }
            let from = checkpoint.index(versions.len());
            let found = from + ahead.index(versions.len() - from);
            let mut seals = versions[found].clone();
            for (at, entry) in entries.iter().enumerate().skip(from) {
                prop_assert_eq!(apply(&mut seals, at as u64 + 1, *entry), refused[at]);
            }
        }
    }
}
