//! Metrics of routing.

use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry};

use super::{Target, is_worth_repeating};
use crate::error::{Reason, Result};

/// Counts the reads and writes that this node ran locally, forwarded to another node, or refused, and its transactions
/// and watches.
#[derive(Debug)]
pub(crate) struct Metrics {
    local: IntCounter,
    forwarded: IntCounter,
    refused: IntCounter,
    /// Succeeded, failed condition, error.
    txns: [IntCounter; 3],
    pub txn_attempts: IntCounter,
    pub txn_aborts: IntCounter,
    pub watchers: IntGauge,
    pub events: IntCounter,
    pub resets: IntCounter,
}

impl Metrics {
    /// # Errors
    /// Returns an error if a metric with one of these names is already registered.
    pub fn register(registry: &Registry) -> prometheus::Result<Metrics> {
        let calls = IntCounterVec::new(
            Opts::new(
                "rushkv_routing_calls_total",
                "Reads and writes of keys that clients sent to this node, by where they were run.",
            ),
            &["target"],
        )?;
        let refused = IntCounter::new(
            "rushkv_routing_refused_total",
            "Forwarded reads and writes that this node refused because it is not the leader.",
        )?;
        let txns =
            Opts::new("rushkv_transactions_total", "Transactions that clients sent to this node, by result.");
        let txns = IntCounterVec::new(txns, &["result"])?;
        let txn_attempts = IntCounter::new(
            "rushkv_transaction_attempts_total",
            "Attempts at transactions that this node has coordinated, and that lock other partitions.",
        )?;
        let txn_aborts = IntCounter::new(
            "rushkv_transaction_aborts_total",
            "Attempts that were aborted before their commit, because of a conflict or a failure. The node or the client \
             retries them.",
        )?;
        registry.register(Box::new(txn_attempts.clone()))?;
        registry.register(Box::new(txn_aborts.clone()))?;
        let watchers = IntGauge::new("rushkv_watchers", "Open watches on this node.")?;
        let events =
            IntCounter::new("rushkv_watch_events_total", "Records and changes that were sent to watchers.")?;
        let resets = IntCounter::new(
            "rushkv_watch_resets_total",
            "Watches that had to start again, because the changes that they missed were no longer in memory.",
        )?;
        registry.register(Box::new(txns.clone()))?;
        registry.register(Box::new(watchers.clone()))?;
        registry.register(Box::new(events.clone()))?;
        registry.register(Box::new(resets.clone()))?;
        registry.register(Box::new(calls.clone()))?;
        registry.register(Box::new(refused.clone()))?;
        let counter = |target| calls.with_label_values(&[target]);
        let txns = ["succeeded", "condition_failed", "error"].map(|result| txns.with_label_values(&[result]));
        Ok(Metrics {
            local: counter("local"),
            forwarded: counter("forwarded"),
            refused,
            txns,
            txn_attempts,
            txn_aborts,
            watchers,
            events,
            resets,
        })
    }

    pub fn count_txn(&self, result: &Result<crate::proto::v1::TxnResponse>) {
        // The first write of a client only learns a revision, and is sent again.
        if result.as_ref().is_err_and(|error| error.reason == Reason::RequestForgotten) {
            return;
        }
        self.txns[result.as_ref().map_or(2, |response| usize::from(!response.succeeded))].inc();
    }

    /// Counts one attempt.
    pub fn count_attempt(&self, target: Target) {
        match target {
            Target::Local => self.local.inc(),
            Target::Remote(_) => self.forwarded.inc(),
        }
    }

    /// Counts a forwarded request if this node has refused it, which makes the other node look for the leader again.
    /// Returns `result` unchanged.
    pub fn count_refusal<T>(&self, result: Result<T>) -> Result<T> {
        if result.as_ref().is_err_and(is_worth_repeating) {
            self.refused.inc();
        }
        result
    }
}
