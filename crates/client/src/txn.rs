//! Sends a transaction to the leader of the partition with its highest hash.

use std::time::Duration;

use bytes::Bytes;
use rushkv_protocol::error::Result;
use rushkv_protocol::partitioning;
use rushkv_protocol::write::Attempt;
use tonic::Request;

use crate::call::{Kind, mismatched};
use crate::safe_retries::Progress;
use crate::{Client, Op, OpResult, Record, Source, Txn, TxnOutcome, Write, kv_client};

impl Client {
    /// Runs a transaction: all of its operations or none, at one instant. A failed condition is not an error.
    ///
    /// Like a put, it is retried safely, and is durable when this method returns. To compute the writes from what you
    /// read, use [`transact`](Client::transact).
    ///
    /// # Errors
    ///
    /// - The errors of [`Txn::check`].
    /// - [`PreconditionFailed`](crate::error::Reason::PreconditionFailed): a write failed, so none took effect.
    /// - [`TooLarge`](crate::error::Reason::TooLarge): the transaction reads more than 4096 records or 16 MiB, or writes or
    ///   returns more than 3 MiB.
    /// - [`OutcomeUnknown`](crate::error::Reason::OutcomeUnknown): it may have run, or may still run.
    pub async fn txn(&self, txn: Txn) -> Result<TxnOutcome> {
        self.traced("txn", self.send_txn(txn)).await
    }

    async fn send_txn(&self, txn: Txn) -> Result<TxnOutcome> {
        txn.check()?;
        let (caller, hash, deadline) = (self.caller(), partitioning::hash(&txn.key()), self.deadline());
        let send = |channel, request: Request<(Txn, Attempt)>| async move {
            kv_client(channel).txn(request.map(|(txn, attempt)| txn.to_wire(Some(attempt)))).await
        };
        let mut message = (txn, caller.first_attempt());
        let response = match message.0.is_read_only() {
            true => {
                let caller = caller.spreading(Some(crate::load::place_of_read(&message.0, hash)));
                caller.call_leader(Kind::Read, hash, &message, deadline, &send).await?
            }
            false => {
                let mut progress = Progress::new(self.inner.revisions.of(hash));
                caller.repeat(hash, &mut message, &mut progress, deadline, send).await?
            }
        };
        let outcome = message.0.outcome(response).ok_or_else(mismatched)?;
        self.learn_revisions(&message.0, hash, &outcome);
        Ok(outcome)
    }

    /// Keeps the known revisions current, so that later writes can be retried.
    fn learn_revisions(&self, txn: &Txn, hash: u64, outcome: &TxnOutcome) {
        if outcome.revision > 0 {
            return self.inner.revisions.advance(hash, outcome.revision);
        }
        for pair in txn.branch(outcome.succeeded).iter().zip(outcome.results.iter().flatten()) {
            if let (Op::Write(write), OpResult::Write(written)) = pair {
                self.inner.revisions.advance(partitioning::hash(&write.key), written.revision);
            }
        }
    }

    /// Reads a key and makes it expire after `ttl`, in one call. Returns `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// The same errors as [`touch`](Client::touch).
    pub async fn get_and_touch(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Option<Record>> {
        let key: Bytes = key.into();
        let txn = Txn::default().then(Write::touch(key.clone(), ttl)).then(Op::Get(key.clone()));
        let call = async {
            match self.send_txn(txn).await?.results.and_then(|mut results| results.pop()) {
                Some(OpResult::Get(record)) => Ok(record),
                // The touch has happened, and only its results were lost.
                _ => self.get_from(key, Source::Leader).await,
            }
        };
        self.traced("get", call).await
    }
}
