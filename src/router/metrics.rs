//! Metrics of routing.

use prometheus::{IntCounter, IntCounterVec, Opts, Registry};

use super::{Target, is_worth_repeating};
use crate::error::Result;

/// Counts the reads and writes that this node ran locally, forwarded to another node, or refused.
#[derive(Debug)]
pub(crate) struct Metrics {
    local: IntCounter,
    forwarded: IntCounter,
    refused: IntCounter,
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
        registry.register(Box::new(calls.clone()))?;
        registry.register(Box::new(refused.clone()))?;
        let counter = |target| calls.with_label_values(&[target]);
        Ok(Metrics { local: counter("local"), forwarded: counter("forwarded"), refused })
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
