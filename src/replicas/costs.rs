//! What calls cost of the [work budget](crate::budget::work), in bytes. The cost of a write follows from the stored value that each
//! replica has to read, and not from the size of the request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::{LocalReplica, Replicas};
use crate::budget::Call;
use crate::budget::work::{Kind, Permit};
use crate::error::{Error, Reason, Result};
use crate::kv::{self, LARGE_VALUE_BYTES, Txn, Write};
use crate::limits::{STORED_BYTES_PER_BATCH_MAX, VALUE_BYTES_MAX};
use crate::request::Amount;
use crate::runtime;
use rushkv_protocol::txn::Access;

/// A thread that reads small records.
pub(super) const THREAD: usize = 256 * 1024;

/// The largest value, which is in memory twice while it is read.
pub(super) const LARGE_READ: usize = 2 * VALUE_BYTES_MAX;

/// A page of a scan with its blocks, or a transaction that only reads.
pub(super) const PAGE: usize = 4 * 1024 * 1024;

/// The blocks that a scan holds of each partition.
pub(super) const ITERATOR: usize = 16 * 1024;

/// The first attempt at a transaction that may read much. [`kv::txn::ReadLimit::Small`] ends it early.
const TXN: usize = 256 * 1024;

/// A stored value is read and hashed. A touch also encodes it again, and the engine and the feed copy it.
const COPIES_PER_WRITE: usize = 4;

/// Each write in a batch of more than [`FREE_WRITES_MAX`] costs this much at least. Its key may have a value of up to
/// [`LARGE_VALUE_BYTES`], which is not looked up.
const BATCHED_WRITE: usize = LARGE_VALUE_BYTES;
const FREE_WRITES_MAX: usize = 128;

/// The sizes of this many values are looked up without a thread, unless the disk is slow.
const INLINE_KEYS_MAX: usize = 4;

/// How long a write keeps its permit at most. It may never be answered if its partition has lost its majority.
const HOLD_MAX: Duration = Duration::from_secs(1);

/// The large values that are on their way to a replica, with their sizes. Without them, a client could send cheap writes to
/// a key just before it gets its value.
#[derive(Debug, Default)]
pub struct IncomingValues(Arc<Mutex<BTreeMap<Bytes, Vec<usize>>>>);

/// Removes its values from [`IncomingValues`] when it is dropped.
#[derive(Debug)]
struct Announcement {
    incoming: Arc<Mutex<BTreeMap<Bytes, Vec<usize>>>>,
    values: Vec<(Bytes, usize)>,
}

impl IncomingValues {
    fn announce<'a>(&self, writes: impl Iterator<Item = &'a Write>) -> Option<Announcement> {
        let large = writes.filter(|write| value_bytes(write) > LARGE_VALUE_BYTES);
        // A slice would keep the whole request allocated.
        let values: Vec<_> =
            large.map(|write| (Bytes::copy_from_slice(&write.key), value_bytes(write))).collect();
        if values.is_empty() {
            return None;
        }
        let mut incoming = self.0.lock();
        for (key, bytes) in &values {
            incoming.entry(key.clone()).or_default().push(*bytes);
        }
        Some(Announcement { incoming: self.0.clone(), values })
    }

    fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    fn largest(&self, key: &[u8]) -> usize {
        self.0.lock().get(key).and_then(|sizes| sizes.iter().copied().max()).unwrap_or(0)
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        let mut incoming = self.incoming.lock();
        for (key, bytes) in &self.values {
            let Some(sizes) = incoming.get_mut(key) else { continue };
            if let Some(at) = sizes.iter().position(|size| size == bytes) {
                sizes.swap_remove(at);
            }
            if sizes.is_empty() {
                incoming.remove(key);
            }
        }
    }
}

fn value_bytes(write: &Write) -> usize {
    write.action.properties().value.len()
}

/// What a write holds while it is in the log. A task keeps that, because the write continues if its caller is gone.
#[derive(Debug, Default)]
pub(super) struct Charge(Option<oneshot::Sender<()>>);

impl Charge {
    fn new(permit: Option<Permit>, announcement: Option<Announcement>) -> Charge {
        if permit.is_none() && announcement.is_none() {
            return Charge(None);
        }
        let (settle, settled) = oneshot::channel();
        runtime::spawn(async move {
            tokio::select! {
                biased;
                Ok(()) = settled => {}
                () = sleep(HOLD_MAX) => {}
            }
            drop((permit, announcement));
        });
        Charge(Some(settle))
    }

    /// Ends the charge, unless the write may still be applied.
    pub fn settle<T>(self, result: &Result<T>) {
        let is_unknown = result.as_ref().is_err_and(|error| error.reason == Reason::OutcomeUnknown);
        if let Some(settle) = self.0.filter(|_| !is_unknown) {
            let _ = settle.send(());
        }
    }
}

impl LocalReplica {
    /// Returns whether any key of the partition has a large value, or is about to get one. If not, all calls are cheap.
    pub(super) fn has_large_values(&self) -> bool {
        self.totals.large_values() > 0 || !self.incoming.is_empty()
    }

    /// Returns whether [`Replicas::charge_writes`] has anything to do.
    pub(super) fn must_charge(&self, writes: &[Write]) -> bool {
        writes.len() > FREE_WRITES_MAX
            || self.has_large_values()
            || writes.iter().any(|write| value_bytes(write) > LARGE_VALUE_BYTES)
    }
}

impl Replicas {
    /// Waits until the budget has room for the stored values that these writes make each replica read.
    ///
    /// # Errors
    /// [`Reason::Overloaded`] if that takes too long, and [`Reason::TooLarge`] if the writes would hold up the partition
    /// for seconds.
    pub(super) async fn charge_writes(
        &self,
        replica: &LocalReplica,
        writes: &[Write],
        call: &Call,
    ) -> Result<Charge> {
        // The proposal is about to be rejected, and the leader will charge it.
        if !replica.group.leads() {
            return Ok(Charge::default());
        }
        let announcement = replica.incoming.announce(writes.iter());
        let stored = self.stored_bytes(replica, writes, call).await?;
        let unpaid = |(write, stored): (&Write, usize)| {
            let largest = stored.max(replica.incoming.largest(&write.key));
            // What the request carries already counts towards the caller's share.
            if largest > LARGE_VALUE_BYTES { largest.saturating_sub(value_bytes(write)) } else { 0 }
        };
        let bytes: usize = writes.iter().zip(stored).map(unpaid).sum();
        if bytes > STORED_BYTES_PER_BATCH_MAX {
            let message = format!(
                "the keys of the batch have values of {bytes} bytes in one partition; the limit is \
                 {STORED_BYTES_PER_BATCH_MAX}; send smaller batches"
            );
            let error = Error::new(Reason::TooLarge, message);
            return Err(error.with("size", bytes).with("limit", STORED_BYTES_PER_BATCH_MAX));
        }
        let for_values = if bytes > LARGE_VALUE_BYTES { COPIES_PER_WRITE * bytes } else { 0 };
        let for_keys = if writes.len() > FREE_WRITES_MAX { BATCHED_WRITE * writes.len() } else { 0 };
        let permit = match for_values + for_keys {
            0 => None,
            cost => Some(self.work.wait_for_turn(Kind::Write, cost, call).await?),
        };
        Ok(Charge::new(permit, announcement))
    }

    /// Like [`Replicas::charge_writes`], for a step of a deletion whose records have this size.
    pub(super) async fn charge_deletion(&self, amount: Amount, call: &Call) -> Result<Charge> {
        let cost = (COPIES_PER_WRITE * amount.bytes as usize).max(BATCHED_WRITE * amount.keys as usize);
        Ok(Charge::new(Some(self.work.wait_for_turn(Kind::Write, cost, call).await?), None))
    }

    /// Returns the size of the stored value for each write, or 0 if that is known to be small.
    async fn stored_bytes(
        &self,
        replica: &LocalReplica,
        writes: &[Write],
        call: &Call,
    ) -> Result<Vec<usize>> {
        let Some(keyspace) = replica.group.stale().ok().filter(|_| replica.totals.large_values() > 0) else {
            return Ok(vec![0; writes.len()]);
        };
        let keys: Vec<Bytes> = writes.iter().map(|write| write.key.clone()).collect();
        let is_quick = keys.len() <= INLINE_KEYS_MAX && self.is_disk_fast();
        let look_up = move || keys.iter().map(|key| kv::value_bytes(&keyspace, key)).collect();
        if is_quick {
            return Ok(look_up());
        }
        let permit = self.work.wait_for_turn(Kind::Get, THREAD, call).await?;
        permit.run(look_up).await
    }

    /// Waits for the turn of the first attempt at a transaction. Other writes wait while the leader evaluates it.
    pub(super) async fn charge_txn(&self, replica: &LocalReplica, txn: &Txn, call: &Call) -> Result<Charge> {
        let announcement = replica.incoming.announce(txn.writes());
        let has_scans = txn.accesses().any(|access| matches!(access, Access::Scan(_)));
        let permit = match has_scans || replica.has_large_values() {
            true => Some(self.work.wait_for_turn(Kind::Write, TXN, call).await?),
            false => None,
        };
        Ok(Charge::new(permit, announcement))
    }

    /// Waits until a transaction that reads much can run alone in its queue.
    pub(super) async fn charge_large_txn(
        &self,
        replica: &LocalReplica,
        txn: &Txn,
        call: &Call,
    ) -> Result<Charge> {
        let permit = self.work.wait_for_turn(Kind::Write, usize::MAX, call).await?;
        Ok(Charge::new(Some(permit), replica.incoming.announce(txn.writes())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_value_is_known_until_all_its_writes_have_ended() {
        let incoming = IncomingValues::default();
        let announce = |bytes| incoming.announce([Write::put("key", vec![0; bytes])].iter());
        assert!(announce(LARGE_VALUE_BYTES).is_none());
        let (smaller, larger) = (announce(20_000), announce(30_000));
        assert_eq!((incoming.largest(b"key"), incoming.largest(b"other")), (30_000, 0));
        drop(larger);
        assert_eq!(incoming.largest(b"key"), 20_000);
        drop(smaller);
        assert!(incoming.is_empty());
    }
}
