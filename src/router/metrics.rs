//! Metrics of routing.

use prometheus::{Histogram, IntCounter, IntGauge, Registry};

use super::retry::is_worth_repeating;
use crate::error::{Error, Reason, Result};
use crate::registry::RegistryExt as _;

const HOLD_SECONDS: [f64; 10] = [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 1.024];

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
    pub hold_seconds: Histogram,
    pub watchers: IntGauge,
    pub events: IntCounter,
    pub resets: IntCounter,
}

impl Metrics {
    /// # Errors
    /// Returns an error if a metric with one of these names is already registered.
    pub fn register(registry: &Registry) -> prometheus::Result<Metrics> {
        let calls = registry.counter_vec(
            "rushkv_routing_calls_total",
            "Reads and writes of keys that clients sent to this node, by where they were run.",
            &["target"],
        )?;
        let txns = registry.counter_vec(
            "rushkv_transactions_total",
            "Transactions that clients sent to this node, by result.",
            &["result"],
        )?;
        let counter = |target| calls.with_label_values(&[target]);
        let txns = ["succeeded", "condition_failed", "error"].map(|result| txns.with_label_values(&[result]));
        Ok(Metrics {
            local: counter("local"),
            forwarded: counter("forwarded"),
            refused: registry.counter(
            "rushkv_routing_refused_total",
            "Forwarded reads and writes that this node refused because it is not the leader.",
        )?,
            txns,
            txn_attempts: registry.counter(
            "rushkv_transaction_attempts_total",
            "Attempts at transactions that this node has coordinated, and that lock other partitions.",
        )?,
            txn_aborts: registry.counter(
            "rushkv_transaction_aborts_total",
            "Attempts that were aborted before their commit, because of a conflict or a failure. The node or the client \
             retries them.",
        )?,
            hold_seconds: registry.histogram(
                "rushkv_raft_hold_duration_seconds",
                "Time for which a snapshot, a transaction that only reads or the cut of a backup holds back writes to its keys.",
                &HOLD_SECONDS,
            )?,
            watchers: registry.gauge("rushkv_watchers", "Open watches on this node.")?,
            events: registry.counter("rushkv_watch_events_total", "Records and changes that were sent to watchers.")?,
            resets: registry.counter(
            "rushkv_watch_resets_total",
            "Watches that had to start again, because the changes that they missed were no longer in memory.",
        )?,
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
    pub fn count_attempt(&self, is_local: bool) {
        if is_local { self.local.inc() } else { self.forwarded.inc() }
    }

    /// Counts the error of a forwarded request if it makes the other node look for the leader again.
    pub fn count_refusal(&self, error: &Error) {
        if is_worth_repeating(error) {
            self.refused.inc();
        }
    }
}
