//! Decides which writes the quotas refuse.

use std::collections::BTreeMap;
use std::time::Duration;

use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::proto::v1::QuotaUsage;
use rushkv_protocol::txn::effect::Growth;
use rushkv_protocol::units::rounded_size;
use rushkv_raft::{Keyspace, StateError};
use tokio::time::Instant;

use super::prefixes::matches;
use crate::kv::read::{live, record_key, value_bytes};
use crate::kv::{Action, Write};

/// [`value_bytes`] is wrong by less than this.
const ESTIMATE_ERROR_BYTES: usize = 64;

/// This long after a prefix has become full, all leaders know of it, and have reported their last writes.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// Room for counters that gain digits: this much, and an eighth of the usage.
const TOLERATED_GROWTH_BYTES: u64 = 64 * 1024;
const TOLERATED_GROWTH_DIVISOR: u64 = 8;

/// The quotas whose usage has reached their limit.
#[derive(Debug, Default)]
pub struct FullQuotas {
    prefixes: Vec<String>,
    quotas: Vec<Full>,
}

#[derive(Debug, Clone)]
struct Full {
    usage: QuotaUsage,
    /// Since when the prefix has been full and completely counted.
    since: Instant,
    /// The usage [`SETTLING_TIME`] later.
    settled_bytes: u64,
}

impl Full {
    /// Unlike a transaction, a write is checked before its turn. A transaction in between may delete the record and spend its
    /// space, so that the write adds data after all. Without this check, a client could repeat that for ever.
    fn excess_growth(&self) -> u64 {
        let tolerated = TOLERATED_GROWTH_BYTES + self.settled_bytes / TOLERATED_GROWTH_DIVISOR;
        self.usage.used_bytes.saturating_sub(self.settled_bytes).saturating_sub(tolerated)
    }
}

fn describe(QuotaUsage { prefix, used_bytes, limit_bytes, .. }: &QuotaUsage) -> String {
    let (used, limit) = (rounded_size(*used_bytes), rounded_size(*limit_bytes));
    format!("the quota of {prefix}* is full: its keys use {used}, and the limit is {limit}")
}

impl FullQuotas {
    /// Returns the quotas that are full now. `all` is sorted by prefix.
    #[must_use]
    pub fn next(&self, all: &[QuotaUsage], now: Instant) -> FullQuotas {
        let follow = |usage: &QuotaUsage| {
            let before = self.prefixes.binary_search(&usage.prefix).ok().map(|at| &self.quotas[at]);
            let before = before.filter(|before| before.usage.limit_bytes == usage.limit_bytes);
            if usage.used_bytes < usage.limit_bytes {
                // A recount, for example after a split, frees nothing.
                return before.filter(|_| !usage.is_complete).cloned();
            }
            let before = before.filter(|before| before.usage.is_complete && usage.is_complete);
            let since = before.map_or(now, |before| before.since);
            let settled = before.filter(|_| now >= since + SETTLING_TIME);
            let settled_bytes = settled.map_or(usage.used_bytes, |before| before.settled_bytes);
            Some(Full { usage: usage.clone(), since, settled_bytes })
        };
        let quotas: Vec<Full> = all.iter().filter_map(follow).collect();
        FullQuotas { prefixes: quotas.iter().map(|full| full.usage.prefix.clone()).collect(), quotas }
    }

    pub fn descriptions(&self) -> impl Iterator<Item = String> {
        self.quotas.iter().map(|full| describe(&full.usage))
    }

    /// Returns whether a write needs [`FullQuotas::check_write`].
    pub fn may_refuse(&self, write: &Write) -> bool {
        matches(&self.prefixes, &write.key).next().is_some() && write.action.properties().adds_data
    }

    /// Refuses a write that creates a key below a full prefix, or makes a value larger. This may wait for the disk.
    pub fn check_write(&self, write: &Write, keyspace: &Keyspace) -> Result<Result<()>, StateError> {
        let Some(at) = matches(&self.prefixes, &write.key).next() else { return Ok(Ok(())) };
        let new_bytes = match &write.action {
            Action::Put { value, .. } | Action::PutKeepingTtl { value } => value.len(),
            // An existing counter grows by a few digits at most.
            Action::Add { .. } => 0,
            Action::Delete | Action::Touch { .. } | Action::Persist => return Ok(Ok(())),
        };
        if let Some(at) = matches(&self.prefixes, &write.key).find(|at| self.quotas[*at].excess_growth() > 0)
        {
            let mut error = self.error(at);
            let excess = rounded_size(self.quotas[at].excess_growth());
            error.message +=
                &format!("; it has kept growing, so even overwrites fail until {excess} are freed");
            return Ok(Err(error));
        }
        // Don't let a small write cause a large read.
        let fits = value_bytes(keyspace, &write.key) > new_bytes + ESTIMATE_ERROR_BYTES
            || live(&write.key, keyspace.get(&record_key(&write.key))?)?
                .is_some_and(|old| old.value.len() >= new_bytes);
        Ok(if fits { Ok(()) } else { Err(self.error(at)) })
    }

    /// Refuses a transaction that adds more below a full prefix than it frees there.
    pub(in crate::kv) fn check(&self, growth: &Growth) -> Result<()> {
        let mut sums: BTreeMap<usize, i64> = BTreeMap::new();
        for (key, bytes) in growth {
            matches(&self.prefixes, key).for_each(|at| *sums.entry(at).or_default() += i64::from(*bytes));
        }
        sums.into_iter().rfind(|(_, sum)| *sum > 0).map_or(Ok(()), |(at, _)| Err(self.error(at)))
    }

    fn error(&self, at: usize) -> Error {
        let quota = &self.quotas[at].usage;
        Error::new(Reason::QuotaExceeded, describe(quota))
            .with("prefix", &quota.prefix)
            .with("used_bytes", quota.used_bytes)
            .with("limit_bytes", quota.limit_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_growth_after_the_usage_has_settled_ends_overwrites() {
        let (start, mut quotas) = (Instant::now(), FullQuotas::default());
        for (seconds, mebibytes, is_complete, has_grown) in [
            (0, 2, false, false),
            (10, 3, true, false),
            (11, 4, true, false),
            (20, 4, true, false),
            (21, 5, true, true),
            (90, 5, true, true),
            (91, 4, true, false),
        ] {
            let usage =
                QuotaUsage { prefix: "a/".into(), limit_bytes: 1, used_bytes: mebibytes << 20, is_complete };
            quotas = quotas.next(&[usage], start + Duration::from_secs(seconds));
            assert_eq!(quotas.quotas[0].excess_growth() > 0, has_grown, "after {seconds} s");
        }
    }

    #[test]
    fn only_a_complete_count_or_another_limit_ends_a_full_quota() {
        let usage = |limit_bytes, used_bytes, is_complete| {
            [QuotaUsage { prefix: "a/".into(), limit_bytes, used_bytes, is_complete }]
        };
        let full = FullQuotas::default().next(&usage(10, 99, true), Instant::now());
        let is_full = |usage: [QuotaUsage; 1]| full.next(&usage, Instant::now()).quotas.len() == 1;
        assert_eq!(
            [usage(10, 0, false), usage(10, 0, true), usage(20, 0, false)].map(is_full),
            [true, false, false]
        );
    }
}
