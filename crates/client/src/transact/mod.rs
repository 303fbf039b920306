//! Optimistic transactions: a closure reads and writes, and its reads become the conditions of its writes.

mod own_writes;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;
use rushkv_protocol::Action;
use rushkv_protocol::backoff::jittered;
use rushkv_protocol::error::{Error, Reason, Result};
use tokio::time::{Instant, sleep};

use crate::call::mismatched;
use crate::{Client, Condition, Keys, Op, OpResult, Record, Txn, Write};

/// The pauses after the first, the second and each later conflict last up to this many runs. Runs get slower when they queue for locks,
/// so the more clients compete, the longer they pause.
const PAUSE_RUNS: [u32; 3] = [1, 4, 16];

impl Client {
    /// Runs a closure that reads and writes keys, as if no other client existed.
    ///
    /// ```no_run
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let renamed = client.transact(|tx| async move {
    ///     let Some(user) = tx.get("users/alice").await? else { return Ok(false) };
    ///     tx.delete("users/alice");
    ///     tx.put("users/alicia", user.value);
    ///     Ok(true)
    /// }).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// All reads see the same state, and the closure's own writes. These take effect together when the closure returns `Ok`,
    /// unless something that it has read has changed. Then, and only then, the closure runs again, so it should have no other
    /// effects. The client's timeout covers all runs. For a closure that only reads, see
    /// [`transact_read_only`](Client::transact_read_only).
    ///
    /// # Errors
    ///
    /// - The error of the closure, or that of a read which it has ignored or cancelled. Nothing was written.
    /// - [`PreconditionFailed`](Reason::PreconditionFailed): other clients kept changing the keys until the timeout, or a
    ///   [required](Transaction::require) condition does not hold.
    /// - All errors that [`txn`](Client::txn) can return.
    pub async fn transact<T, F>(&self, body: impl FnMut(Transaction) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        self.traced("transact", self.untraced().run_until_final(body)).await
    }

    async fn run_until_final<T, F>(&self, mut body: impl FnMut(Transaction) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let deadline = self.deadline();
        let mut conflicts = 0;
        loop {
            let started = Instant::now();
            let tx =
                Transaction { client: self.clone(), deadline, reads: Arc::default(), plan: Arc::default() };
            let result = body(tx.clone()).await;
            let mut reads = tx.reads.lock().await;
            if result.is_ok() {
                tx.commit(&mut reads).await;
            }
            match reads.stop.replace(Stop::Failure(ended())) {
                None => return result,
                Some(Stop::Failure(error)) => return result.and(Err(error)),
                Some(Stop::Conflict) => drop(reads),
            }
            let time_left = deadline.saturating_duration_since(Instant::now());
            let pause = pause_after_conflict(conflicts, started.elapsed(), time_left).ok_or_else(conflict)?;
            sleep(jittered(pause)).await;
            conflicts += 1;
        }
    }
}

/// Returns the longest pause before the next run. It shrinks towards the deadline, so those who have waited longest try most often.
///
/// Returns `None` if the deadline would cut the run short, which could leave its outcome unknown.
fn pause_after_conflict(earlier: usize, run: Duration, time_left: Duration) -> Option<Duration> {
    let runs = PAUSE_RUNS[earlier.min(PAUSE_RUNS.len() - 1)];
    time_left.checked_sub(run).map(|spare| (runs * run).min(spare / 4))
}

fn conflict() -> Error {
    Error::new(
        Reason::PreconditionFailed,
        "others have changed what the transaction read; nothing was written",
    )
}

fn ended() -> Error {
    Error::new(Reason::InvalidArgument, "the transaction has ended; use it only inside its closure")
}

/// One run of the closure of [`Client::transact`].
///
/// A record that the closure has written has no valid revisions and no valid ETag yet.
#[derive(Debug, Clone)]
pub struct Transaction {
    client: Client,
    deadline: Instant,
    /// Locked during each call, because each one checks all earlier reads.
    reads: Arc<AsyncMutex<Reads>>,
    plan: Arc<Mutex<Plan>>,
}

#[derive(Debug, Default)]
struct Reads {
    /// One for each key and each range that was read.
    conditions: Vec<Condition>,
    /// The results of the gets, without the closure's writes.
    records: BTreeMap<Bytes, Option<Record>>,
    stop: Option<Stop>,
}

/// Why a run makes no more calls.
#[derive(Debug)]
enum Stop {
    /// An earlier read is outdated, so the closure runs again.
    Conflict,
    /// This stands even if the closure ignores it. Otherwise, it could take a key that it has failed to read for missing.
    Failure(Error),
}

/// What the closure wants to commit.
#[derive(Debug, Default)]
struct Plan {
    required: Vec<Condition>,
    writes: Vec<Write>,
}

impl Reads {
    fn check(&self) -> Result<()> {
        match &self.stop {
            None => Ok(()),
            Some(Stop::Conflict) => Err(conflict()),
            Some(Stop::Failure(error)) => Err(error.clone()),
        }
    }

    /// Stops the run if this is its first error.
    fn note<T>(&mut self, result: Result<T>) -> Result<T> {
        result.inspect_err(|error| {
            self.stop.get_or_insert_with(|| Stop::Failure(error.clone()));
        })
    }
}

impl Transaction {
    /// Reads a key. Returns `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// The same errors as [`get_many`](Transaction::get_many).
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        Ok(self.get_many([key.into()]).await?.pop().flatten())
    }

    /// Reads several keys with one call. Returns their records in the same order, with `None` for a key that does not exist.
    ///
    /// # Errors
    ///
    /// - [`PreconditionFailed`](Reason::PreconditionFailed): an earlier read is outdated. Return the error, and the
    ///   closure runs again.
    /// - The errors of [`txn`](Client::txn), for example if all keys of the run have more than 128 tags.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Vec<Option<Record>>> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let mut reads = self.reads.lock().await;
        reads.check()?;
        let found = self.read_keys(&mut reads, &keys).await;
        reads.note(found)
    }

    async fn read_keys(&self, reads: &mut Reads, keys: &[Bytes]) -> Result<Vec<Option<Record>>> {
        let wanted: BTreeSet<&Bytes> = keys.iter().collect();
        let unread: Vec<&Bytes> =
            wanted.iter().copied().filter(|key| !reads.records.contains_key(*key)).collect();
        if !unread.is_empty() {
            let gets = unread.iter().map(|key| Op::Get(Bytes::clone(key))).collect();
            let mut results = self.send(reads, gets).await?.into_iter();
            for key in unread {
                let Some(OpResult::Get(record)) = results.next() else { return Err(mismatched()) };
                reads.conditions.push(match &record {
                    Some(record) => Condition::Etag(key.clone(), record.etag),
                    None => Condition::Absent(key.clone()),
                });
                reads.records.insert(key.clone(), record);
            }
        }
        let mut records = by_key(wanted.iter().filter_map(|key| reads.records.get(*key)?.clone()));
        own_writes::apply(
            &mut records,
            self.plan.lock().writes.iter().filter(|write| wanted.contains(&write.key)),
        )?;
        Ok(keys.iter().map(|key| records.get(key).cloned()).collect())
    }

    /// Reads the first `limit` records of a range, or all of them if `limit` is 0.
    ///
    /// # Errors
    ///
    /// - [`InvalidArgument`](Reason::InvalidArgument): the range does not contain a whole tag.
    /// - The same errors as [`get_many`](Transaction::get_many).
    pub async fn scan(&self, keys: Keys, limit: u32) -> Result<Vec<Record>> {
        let mut reads = self.reads.lock().await;
        reads.check()?;
        let found = self.read_range(&mut reads, keys, limit).await;
        reads.note(found)
    }

    async fn read_range(&self, reads: &mut Reads, mut keys: Keys, limit: u32) -> Result<Vec<Record>> {
        let writes =
            Vec::from_iter(self.plan.lock().writes.iter().filter(|it| keys.contains(&it.key)).cloned());
        // Each delete may take away one of the records.
        let deletes = writes.iter().filter(|write| write.action == Action::Delete).count();
        let asked = if limit == 0 { 0 } else { limit.saturating_add(deletes as u32) };
        let scan = Op::Scan { keys: keys.clone(), limit: asked, keys_only: false, reverse: false };
        let Some(OpResult::Scan(found)) = self.send(reads, vec![scan]).await?.pop() else {
            return Err(mismatched());
        };
        // Keys beyond the limit were not read, so they may change.
        if let Some(last) = found.last().filter(|_| found.len() == asked as usize) {
            keys.end = Keys::one(last.key.clone()).end;
        }
        // Each later write to the tag has a higher revision than any of its records.
        let revision = found.iter().map(|record| record.mod_revision).max().unwrap_or(0);
        reads.conditions.push(Condition::Unchanged {
            keys: keys.clone(),
            count: found.len() as u64,
            revision,
        });

        let mut records = by_key(found.into_iter());
        own_writes::apply(&mut records, writes.iter().filter(|write| keys.contains(&write.key)))?;
        Ok(records.into_values().take(if limit == 0 { usize::MAX } else { limit as usize }).collect())
    }

    /// Makes the transaction depend on a condition, such as [that of a lock](crate::Lock::condition). If it does not hold, the
    /// closure does not run again, and the transaction fails with [`PreconditionFailed`](Reason::PreconditionFailed).
    pub fn require(&self, condition: Condition) {
        self.plan.lock().required.push(condition);
    }

    /// Sets a key at the end of the transaction.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.write(Write::put(key, value));
    }

    /// Deletes a key at the end of the transaction.
    pub fn delete(&self, key: impl Into<Bytes>) {
        self.write(Write::delete(key));
    }

    /// Makes any write at the end of the transaction.
    pub fn write(&self, write: Write) {
        self.plan.lock().writes.push(write);
    }

    /// Leaves a failure in `reads`.
    async fn commit(&self, reads: &mut Reads) {
        let writes = take(&mut self.plan.lock().writes);
        let is_empty = writes.is_empty() && self.plan.lock().required.is_empty();
        if reads.stop.is_none() && !is_empty {
            let _ = self.send(reads, writes.into_iter().map(Op::Write).collect()).await;
        }
    }

    /// Runs operations under all conditions, so that the closure never sees a state that did not exist. Any error stops the run.
    async fn send(&self, reads: &mut Reads, then: Vec<Op>) -> Result<Vec<OpResult>> {
        let time_left = self.deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() {
            let message = format!(
                "the transaction has exceeded its timeout of {:?}; nothing was written",
                self.client.timeout
            );
            return reads.note(Err(Error::new(Reason::DeadlineExceeded, message)));
        }
        let conditions = [&reads.conditions[..], &self.plan.lock().required].concat();
        // This remains if the closure drops the future.
        let cancelled =
            Error::new(Reason::Unavailable, "a read of the transaction was cancelled; nothing was written");
        reads.stop = Some(Stop::Failure(cancelled));
        let txn = Txn { conditions, then, otherwise: Vec::new() };
        let outcome = self.client.with_timeout(time_left).txn(txn).await;
        reads.stop = None;

        let outcome = reads.note(outcome)?;
        if outcome.succeeded {
            return Ok(outcome.results.unwrap_or_default());
        }
        if outcome.failed_condition.is_some_and(|at| at >= reads.conditions.len()) {
            let message = "a required condition does not hold; nothing was written";
            return reads.note(Err(Error::new(Reason::PreconditionFailed, message)));
        }
        reads.stop = Some(Stop::Conflict);
        Err(conflict())
    }
}

fn by_key(records: impl Iterator<Item = Record>) -> BTreeMap<Bytes, Record> {
    records.map(|record| (record.key.clone(), record)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_with_the_run_and_leaves_time_for_another() {
        let ms = Duration::from_millis;
        assert_eq!(pause_after_conflict(0, ms(1), ms(5000)), Some(ms(1)));
        assert_eq!(pause_after_conflict(9, ms(1), ms(5000)), Some(ms(16)));
        assert_eq!(pause_after_conflict(9, ms(200), ms(4200)), Some(ms(1000)));
        assert_eq!(pause_after_conflict(9, ms(200), ms(199)), None);
    }
}
