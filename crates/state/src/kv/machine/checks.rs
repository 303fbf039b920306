//! Checks the records of a replica: against its totals at a start, and against the other replicas in a consistency check.

use bytes::Bytes;
use rushkv_base::codec::{Malformed, encode};
use rushkv_base::corruption::OUTVOTED;
use rushkv_raft::{ApplyBatch, Keyspace, StateError};

use super::{HALTS, HASHES, Machine};
use crate::kv::totals::count;
use crate::kv::{HashAt, Response, Verdict};

impl Machine {
    /// Finds the remaining tombstones and verifies the totals. During a replay, the records may be newer than the
    /// totals, so the totals are recomputed instead. Returns the log index of the newest write.
    pub(super) fn recount(&mut self, keyspace: &Keyspace, replay: bool) -> Result<u64, StateError> {
        let Some(mut counted) = count(&keyspace.long_view()?, |_| true)? else { return Ok(0) };
        if !replay && counted.summary != self.summary {
            return Err(StateError::Malformed(self.summary.mismatch(&counted.summary)));
        }
        self.summary = counted.summary;
        counted.tombstones.sort_by_key(|(_, revision)| *revision);
        self.tombstones = counted.tombstones.into();
        Ok(counted.newest)
    }

    /// Applies the result of a consistency check.
    pub(super) fn apply_verdict(
        &mut self,
        index: u64,
        verdict: Verdict,
        batch: &mut ApplyBatch<'_>,
    ) -> Result<(), StateError> {
        let halted = match verdict {
            Verdict::Majority { check_index, hash } => {
                // A replay skips the comparison, because it was made when the verdict was first applied.
                let own = self.recent_hashes.at(check_index).filter(|_| index > self.replay_until);
                if let Some(own) = own.filter(|own| *own != hash) {
                    let problem = format!(
                        "their hash at log index {check_index} is {own:032x}; {OUTVOTED} {hash:032x}"
                    );
                    return Err(StateError::Malformed(Malformed::new("records", problem)));
                }
                false
            }
            Verdict::NoMajority { .. } => true,
        };
        let before = self.halts.clone();
        match halted {
            true => self.halts.seal(index),
            false => self.halts.unseal(index),
        }
        if self.halts != before {
            batch.put(batch.key([HALTS]), self.halts.encode());
        }
        Ok(())
    }

    pub(super) fn check_index(&mut self, index: u64, batch: &mut ApplyBatch<'_>) -> Bytes {
        let hash = self.summary.hash_with(self.assignments.at(index)).wrapping_add(self.txns.hash().into());
        // During a replay, the records may be newer than this log entry, so their hash would be wrong.
        if index > self.replay_until {
            self.recent_hashes.set(index, hash);
            batch.put(batch.key([HASHES]), self.recent_hashes.encode());
        }
        encode(&Response::Hash(HashAt { index, hash }))
    }
}
