//! Optimistic transactions: a closure reads and writes, and its reads become the conditions of its writes.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;
use rushkv_protocol::backoff::Backoff;
use rushkv_protocol::error::{Error, Reason, Result, invalid};
use rushkv_protocol::keys::quoted;

use crate::call::mismatched;
use crate::safe_retries::{Next, pause};
use crate::{Client, Condition, Keys, Op, OpResult, Record, Txn, Write};

/// The first and the longest pause after a conflict.
const PAUSE_FIRST: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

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
    /// All reads see the same state. The writes take effect together when the closure returns `Ok`, unless something
    /// that it has read has changed. Then, and only then, the closure runs again, so it should have no other effects.
    ///
    /// # Errors
    ///
    /// - The error of the closure. Nothing was written.
    /// - [`PreconditionFailed`](Reason::PreconditionFailed): other clients kept changing the keys until the timeout.
    /// - All errors that [`txn`](Client::txn) can return.
    pub async fn transact<T, F>(&self, mut body: impl FnMut(Transaction) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let deadline = self.deadline();
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        loop {
            let reads = Arc::new(AsyncMutex::new(Some(Vec::new())));
            let tx = Transaction { client: self.clone(), reads, writes: Arc::default() };
            let result = body(tx.clone()).await;
            let conditions = tx.reads.lock().await.take();
            if let Some(conditions) = conditions {
                let value = result?;
                let then: Vec<Op> = take(&mut *tx.writes.lock()).into_iter().map(Op::Write).collect();
                if then.is_empty() || tx.send(conditions, then).await?.succeeded {
                    return Ok(value);
                }
            }
            if !pause(Next::AfterPause, &mut backoff, deadline).await {
                return Err(conflict());
            }
        }
    }
}

fn conflict() -> Error {
    Error::new(
        Reason::PreconditionFailed,
        "others have changed what the transaction read; nothing was written",
    )
}

/// One run of the closure of [`Client::transact`]. Read a key before you write it.
#[derive(Debug, Clone)]
pub struct Transaction {
    client: Client,
    /// One condition for each read, or `None` once one of them has failed.
    reads: Arc<AsyncMutex<Option<Vec<Condition>>>>,
    writes: Arc<Mutex<Vec<Write>>>,
}

impl Transaction {
    /// Reads a key. Returns `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// The same errors as [`scan`](Transaction::scan).
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        let key: Bytes = key.into();
        let condition = |found: &[Record]| match found.first() {
            Some(record) => Condition::Etag(key.clone(), record.etag),
            None => Condition::Absent(key.clone()),
        };
        Ok(self.read(&Keys::one(key.clone()), Op::Get(key.clone()), condition).await?.pop())
    }

    /// Reads the first `limit` records of a range, or all of them if `limit` is 0.
    ///
    /// # Errors
    ///
    /// - [`PreconditionFailed`](Reason::PreconditionFailed): an earlier read is outdated. Return the error, and the
    ///   closure runs again.
    /// - [`InvalidArgument`](Reason::InvalidArgument): the range does not contain a whole tag, or the closure has
    ///   written one of its keys.
    pub async fn scan(&self, keys: Keys, limit: u32) -> Result<Vec<Record>> {
        let condition = |found: &[Record]| {
            // Keys beyond the limit were not read, so they may change.
            let last = found.last().filter(|_| found.len() == limit as usize);
            let end = last.map_or(keys.end.clone(), |last| Keys::one(last.key.clone()).end);
            // Each later write to the tag has a higher revision than any of its records.
            let revision = found.iter().map(|record| record.mod_revision).max().unwrap_or(0);
            Condition::Unchanged { keys: Keys { end, ..keys.clone() }, count: found.len() as u64, revision }
        };
        self.read(&keys, Op::Scan { keys: keys.clone(), limit, keys_only: false, reverse: false }, condition)
            .await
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
        self.writes.lock().push(write);
    }

    /// Each read checks the earlier ones, so that the closure never sees a state that did not exist.
    async fn read(
        &self,
        keys: &Keys,
        op: Op,
        condition: impl FnOnce(&[Record]) -> Condition,
    ) -> Result<Vec<Record>> {
        if let Some(write) = self.writes.lock().iter().find(|write| keys.contains(&write.key)) {
            return invalid(format!("the transaction has written {}; read it first", quoted(&write.key)));
        }
        let mut reads = self.reads.lock().await;
        let conditions = reads.as_mut().ok_or_else(conflict)?;
        let outcome = self.send(conditions.clone(), vec![op]).await?;
        if !outcome.succeeded {
            *reads = None;
            return Err(conflict());
        }
        let found = match outcome.results.and_then(|mut results| results.pop()) {
            Some(OpResult::Get(record)) => Vec::from_iter(record),
            Some(OpResult::Scan(records)) => records,
            _ => return Err(mismatched()),
        };
        conditions.push(condition(&found));
        Ok(found)
    }

    async fn send(&self, conditions: Vec<Condition>, then: Vec<Op>) -> Result<super::TxnOutcome> {
        self.client.txn(Txn { conditions, then, otherwise: Vec::new() }).await
    }
}
