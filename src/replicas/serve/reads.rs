//! Reads the records of single keys from this node's replicas.

use bytes::Bytes;

use crate::budget::Call;
use crate::budget::work::Kind;
use crate::error::Result;
use crate::kv;
use crate::kv::txn::Wanted;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::placement;
use crate::raft::Keyspace;
use crate::replicas::serve::txn::Cleared;
use crate::replicas::{Replica, Replicas, Source, costs};
use crate::runtime::injected;
use crate::types::PartitionId;
use crate::waits::Wait;

/// A value up to this size is read on the caller's thread, which takes less time than handing it to another one.
const INLINE_VALUE_BYTES_MAX: usize = 128 * 1024;

impl Replicas {
    /// Returns whether recent reads have hardly waited for the disk. If they have, an uncached read needs a thread of its own.
    pub(in crate::replicas) fn is_disk_fast(&self) -> bool {
        self.store.engine().reads_are_fast()
    }

    /// Reads keys of one partition from one consistent view. Stops when the records fill a message.
    pub(crate) async fn read_local(
        &self,
        partition: PartitionId,
        keys: &[Bytes],
        source: Source,
        call: &Call,
    ) -> Result<Vec<Result<Option<kv::Record>>>> {
        let confirming = call.waits.begin(Wait::Replication);
        let (replica, keyspace) = self.readable_replica(partition, source, call.deadline).await?;
        drop(confirming);
        replica.calls.add(keys.len());

        let locks = &replica.pending.locks;
        let is_linearizable = source != Source::Stale;
        // The future is boxed, because each get would otherwise need memory for it.
        let await_locks = || {
            Box::pin(async {
                let tags: Vec<u64> = keys.iter().map(|key| placement::hash(key)).collect();
                let _waiting = call.waits.begin(Wait::Lock);
                self.await_locks(partition, (&replica, &keyspace), Wanted::Tags(&tags), call.deadline).await
            })
        };
        if let [key] = keys {
            if is_linearizable
                && !(locks.is_empty() && locks.belong_to(&keyspace))
                && !injected!(GetIgnoresLocks)
            {
                await_locks().await?;
            }
            let record = match self.is_disk_fast() || kv::is_cached(&keyspace, key) {
                true => {
                    let _reading = call.waits.begin(Wait::Disk);
                    read_small(&replica, &keyspace, key)
                }
                false => Box::pin(self.read_small_on_thread(&replica, &keyspace, key, call)).await?,
            };
            if let Some(record) = record {
                let record = self.found(partition, &replica, record);
                self.check_key_range(partition, &replica, keys)?;
                call.reserve(record.iter().flatten().map(|record| record.value.len()).sum())?;
                return Ok(vec![record]);
            }
        }
        let cleared = if is_linearizable { await_locks().await? } else { Cleared::default() };
        // `reserve` counts each record as soon as it has been read, so the budget only has to cover one.
        let has_large_values = replica.has_large_values();
        let cost = if has_large_values { costs::LARGE_READ } else { costs::THREAD };
        let asked = keys.to_vec();
        let reserve = call.reserver();
        let read = Box::pin(async {
            let permit = self.work.wait_for_turn(Kind::Get, cost, call).await?;
            let _reading = call.waits.begin(Wait::Disk);
            permit.run(move || read_keys(&keyspace, &asked, &cleared, has_large_values, reserve)).await
        });
        let read = read.await?;
        let records = read.map_err(|error| self.read_error(partition, &error))??;
        self.check_key_range(partition, &replica, keys)?;
        Ok(records.into_iter().map(|record| self.found(partition, &replica, record)).collect())
    }

    /// Like [`read_small`]. Meanwhile, the caller's task can start other reads, so that their waits for the disk overlap.
    async fn read_small_on_thread(
        &self,
        replica: &Replica,
        keyspace: &Keyspace,
        key: &Bytes,
        call: &Call,
    ) -> Result<Option<Found>> {
        let permit = self.work.wait_for_turn(Kind::Get, costs::THREAD, call).await?;
        let replica = replica.clone();
        let keyspace = keyspace.clone();
        let key = key.clone();
        let _reading = call.waits.begin(Wait::Disk);
        // The permit limits the length of the queue, so it stays there if the caller gives up.
        let (found, _permit) =
            self.readers.run(move || (read_small(&replica, &keyspace, &key), permit)).await;
        Ok(found)
    }

    /// Converts the result of reading one key.
    fn found(&self, partition: PartitionId, replica: &Replica, found: Found) -> Result<Option<kv::Record>> {
        match found {
            Ok(None) => self.check_complete(partition, replica).map(|()| None),
            found => found.map_err(|error| self.read_error(partition, &error)),
        }
    }
}

type Found = std::result::Result<Option<kv::Record>, kv::StateError>;

/// Reads the record of a key, unless its value is larger than [`INLINE_VALUE_BYTES_MAX`].
fn read_small(replica: &Replica, keyspace: &Keyspace, key: &[u8]) -> Option<Found> {
    let is_small =
        replica.totals.large_values() == 0 || kv::value_bytes(keyspace, key) <= INLINE_VALUE_BYTES_MAX;
    is_small.then(|| kv::get_current(keyspace, key, &replica.pending.locks))
}

/// Reads records until they fill a message, or until `reserve` fails. The inner result is an error if it fails for the
/// first record.
fn read_keys(
    keyspace: &Keyspace,
    keys: &[Bytes],
    cleared: &Cleared,
    has_large_values: bool,
    reserve: impl Fn(usize) -> Result<()>,
) -> std::result::Result<Result<Vec<Found>>, kv::StateError> {
    // A client that reads no responses must not make the node read a large value for each call that it then refuses.
    let mut reserved =
        keys.first().filter(|_| has_large_values).map_or(0, |key| kv::value_bytes(keyspace, key));
    if let Err(error) = reserve(reserved) {
        return Ok(Err(error));
    }
    let view = keyspace.view()?;
    let frozen = cleared.frozen_in(&view)?;
    let mut results = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for key in keys {
        if bytes >= MESSAGE_BYTES_MAX {
            break;
        }
        let record = kv::get_in(&view, key, &frozen);
        if let Ok(Some(record)) = &record {
            bytes += key.len() + record.value.len();
            match reserve(record.value.len().saturating_sub(std::mem::take(&mut reserved))) {
                Err(error) if results.is_empty() => return Ok(Err(error)),
                Err(_) => break,
                Ok(()) => {}
            }
        }
        results.push(record);
    }
    Ok(Ok(results))
}
