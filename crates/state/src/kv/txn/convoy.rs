//! Lets the transactions that wait for one busy tag share their commits. Without this, each would hold the tag for two of them.
//!
//! A *convoy* is a series of intents on one tag, which one batch logs for attempts of the same home and user. Each is evaluated on the
//! records of its *predecessor*, as if that had committed. These rules make the result that of running them one after the other:
//!
//! 1. **Only a transaction without conditions joins**, so the branch of its predecessor is known. It must have only one partition besides
//!    its home, so that no predecessor waits for a lock of its successors.
//! 2. **An attempt commits only after its predecessor has.** Its Decide checks that in the log of the home. Otherwise, it aborts, and
//!    starts again outside of a convoy.
//! 3. **The intents are finished in order, and each in its own entry**, because a replay skips a second write to a key in one entry.
//! 4. **A read waits for all of them.**

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::codec::{decode, encode};
use rushkv_base::types::PartitionId;
use rushkv_raft::Overlay;

use super::entries::{decision_key, decode_value};
use super::evaluation::store;
use super::steps::{self, Answer, Context, Planned, Prepare};
use super::{AttemptId, Decision, Evaluated, IntentId, ReadLimit, footprint, locked_error};
use crate::kv::{Command, Txn};

/// A longer convoy would hardly save more, and one abort would repeat more transactions.
pub(super) const LENGTH_MAX: usize = 32;

/// The intent on whose records another one was evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Predecessor {
    pub attempt: AttemptId,
    /// Its log index. A late copy of its Prepare would have another one.
    pub index: u64,
}

/// The intent of an attempt that has joined a convoy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    pub intent: IntentId,
    pub predecessor: Option<Predecessor>,
}

/// Returns the tag whose convoy a slice can join. The other slice of its transaction must have no conditions either.
pub fn tag_of(slice: &Txn) -> Option<u64> {
    let may_join = slice.conditions.is_empty() && slice.otherwise.is_empty() && slice.has_one_tag();
    may_join.then(|| footprint(slice).exclusive.pop()).flatten()
}

/// Like [`steps::prepare`], but leaves the records in the overlay. Only Prepares follow in its batch, and only those of this convoy use the tag.
pub fn join(
    prepare: &Prepare,
    tag: u64,
    user: u64,
    read_limit: ReadLimit,
    context: Context<'_>,
    overlay: &mut Overlay,
) -> Planned<Answer> {
    let predecessor = overlay.locked.get(&tag).map(|note| decode("predecessor", note)).transpose()?;
    let (command, answer) = steps::prepare(prepare, user, read_limit, context, overlay)?;
    if let Command::Prepared(prepared) = &command {
        store(&prepared.intent.then, overlay);
        overlay.locked.insert(tag, encode(&Predecessor { attempt: prepare.attempt, index: prepared.index }));
    }
    match (answer, predecessor) {
        (Answer::Prepared(index, report), Some(predecessor)) => {
            Ok((command, Answer::Behind(predecessor, index, report)))
        }
        (answer, _) => Ok((command, answer)),
    }
}

/// Fails unless the overlay of the home has a decision that commits the predecessor's intent in `partition`.
pub(super) fn check_committed(
    Predecessor { attempt, index }: Predecessor,
    partition: PartitionId,
    overlay: &mut Overlay,
) -> Evaluated<()> {
    let key = decision_key(attempt);
    let decision: Option<Decision> =
        overlay.get(&key)?.map(|stored| decode_value(&key, &stored)).transpose()?;
    match decision.is_some_and(|it| it.succeeded && it.intents.contains(&IntentId { partition, index })) {
        true => Ok(()),
        false => {
            Err(locked_error("an earlier transaction on a key has failed; nothing was changed".into()).into())
        }
    }
}
