//! The steps of the deletion of a range, each in one partition that this node leads. `router/ranges/` says which step is next.

use std::sync::Arc;

use bytes::Bytes;

use super::input::{Failure, Input};
use crate::budget::Call;
use crate::error::{Reason, Result, refused};
use crate::kv::{self, Command, Deletion, Keys, Record, Write};
use crate::raft::{Needs, Recalled, Request, RequestId};
use crate::replicas::serve::txn::demand;
use crate::replicas::{Replica, Replicas, Source};
use crate::request::{Amount, Attempt, Stretch, Stride};
use crate::storage::Order;
use crate::types::PartitionId;

/// A step reads up to this much, including the keys that it passes over. That takes about 20 ms.
pub(super) const READ_MAX: Amount = Amount { keys: 64 * 1024, bytes: 32 * 1024 * 1024 };

/// A step of a deletion removes up to this much. Other writes wait while each replica reads these records again.
const DELETED_MAX: Amount = Amount { keys: 1024, bytes: 4 * 1024 * 1024 };

/// The memory for the keys that a step deletes, or for the prefixes that it counts.
pub(super) const LIST_BYTES_MAX: usize = 128 * 1024;

impl Replicas {
    pub(crate) async fn mark_local(&self, stretch: &Stretch, call: &Call) -> Result<u64> {
        Ok(self.input_of(stretch, call).await?.revision)
    }

    /// Deletes the first keys of a stretch whose `mod_revision` is at most `mark`. If the log already has a step with this id,
    /// returns the number of that one instead, and leaves the position where it is.
    pub(crate) async fn delete_local(
        &self,
        stretch: &Stretch,
        mark: u64,
        id: RequestId,
        call: &Call,
    ) -> Result<Stride> {
        let input = self.input_of(stretch, call).await?;
        let (partition, replica) = (input.partition, input.replica.clone());
        // A repetition does no harm, so the step goes ahead even if the replica has forgotten earlier attempts.
        let attempt = Attempt { id, known_revision: input.revision };
        let keys = stretch.keys.clone();
        let read = move |inputs: &[Input]| find_old(&inputs[0], &keys, mark);
        let (old, found) = self.read_on_thread(Arc::new([input]), read, call).await?;

        // Ask after the read, which may have missed the keys of an earlier attempt.
        let (reply, next) = match replica.group.recall(Request { id, known: 0 }, Deletion::REQUEST, 0) {
            Recalled::Reply(reply) => (reply, Some(stretch.keys.start.clone())),
            _ if old.is_empty() => return Ok(found),
            _ => {
                let deletion = Deletion { revision: mark, keys: old };
                (
                    self.log_deletion((partition, &replica), deletion, found.amount, attempt, call).await?,
                    found.next,
                )
            }
        };
        match kv::decode_response(&reply) {
            Ok(kv::Response::Deleted(keys)) => {
                Ok(Stride { amount: Amount { keys, bytes: 0 }, next, is_logged: true, ..Stride::default() })
            }
            other => Err(self.refusal(partition, other, [].iter())),
        }
    }

    async fn log_deletion(
        &self,
        (partition, replica): (PartitionId, &Replica),
        deletion: Deletion,
        amount: Amount,
        attempt: Attempt,
        call: &Call,
    ) -> Result<Bytes> {
        // The disk treats all deletes alike.
        self.check_writable(partition, replica, [Write::delete(Bytes::new())].iter())?;
        let charge = self.charge_deletion(amount, call).await?;
        let command = kv::encode_command(&Command::Delete(deletion));
        let demand = demand(call, Needs::Unknown);
        let reply = self.replicate(replica, command, None, Some(attempt), demand, call).await;
        charge.settle(&reply);
        reply.map_err(|error| match error.reason {
            // Another attempt has used the id in the meantime, or the replica has got a snapshot. The router repeats the step.
            Reason::InvalidArgument | Reason::RequestForgotten => {
                refused(format!("partition {partition} has changed during a step of the deletion"))
            }
            _ => error,
        })
    }

    pub(super) async fn input_of(&self, stretch: &Stretch, call: &Call) -> Result<Input> {
        self.current_input((stretch.partition, stretch.generation), &stretch.keys, Source::Leader, call).await
    }
}

pub(super) fn amount_of(key: &[u8], record: &Record) -> Amount {
    Amount { keys: 1, bytes: (key.len() + record.value.len()) as u64 }
}

/// Returns the keys for one step of a deletion, and their size.
fn find_old(input: &Input, keys: &Keys, mark: u64) -> Result<(Vec<Bytes>, Stride), Failure> {
    let mut old = Vec::new();
    let mut found = Stride::default();
    let mut list_bytes = 0;
    let mut read_bytes = 0;
    let view = input.view()?;
    for (read_keys, entry) in input.entries(&view, keys, Order::Ascending)?.enumerate() {
        let (key, record) = entry.map_err(|error| (input.partition, error))?;
        let is_full = found.amount.reaches(DELETED_MAX) || list_bytes >= LIST_BYTES_MAX;
        if is_full || (Amount { keys: read_keys as u64, bytes: read_bytes }).reaches(READ_MAX) {
            // A slice would keep the block of the engine allocated.
            found.next = Some(Bytes::copy_from_slice(&key));
            break;
        }
        let Some(record) = record else { continue };
        let amount = amount_of(&key, &record);
        read_bytes += amount.bytes;
        if record.mod_revision <= mark {
            old.push(Bytes::copy_from_slice(&key));
            found.amount += amount;
            list_bytes += key.len();
        }
    }
    Ok((old, found))
}
