//! Exports the usage of quotas, and when tokens expire.

use std::collections::BTreeMap;

use prometheus::{IntGaugeVec, Registry};

use crate::cluster::users::expiry;
use crate::meta::Users;
use crate::metrics::{QUOTA_LIMIT, QUOTA_USED, TOKEN_EXPIRY};
use crate::proto::v1::QuotaUsage;
use crate::registry::RegistryExt as _;
use crate::runtime::unix_ms;

#[derive(Debug)]
pub struct TeamGauges {
    limits: Series,
    usage: Series,
    expiries: Series,
}

/// A gauge with one label, whose values come and go.
#[derive(Debug)]
struct Series {
    gauges: IntGaugeVec,
    values: BTreeMap<String, u64>,
}

impl Series {
    fn replace(&mut self, values: impl Iterator<Item = (String, u64)>) {
        let earlier = std::mem::replace(&mut self.values, values.collect());
        for label in earlier.keys().filter(|label| !self.values.contains_key(*label)) {
            // This only fails for a series that does not exist.
            let _ = self.gauges.remove_label_values(&[label]);
        }
        for (label, value) in &self.values {
            self.gauges.with_label_values(&[label]).set(i64::try_from(*value).unwrap_or(i64::MAX));
        }
    }
}

impl TeamGauges {
    pub fn register(registry: &Registry) -> prometheus::Result<TeamGauges> {
        let series = |name, help, label| {
            registry.gauge_vec(name, help, &[label]).map(|gauges| Series { gauges, values: BTreeMap::new() })
        };
        Ok(TeamGauges {
            limits: series(QUOTA_LIMIT, "Limit of the quota.", "prefix")?,
            usage: series(QUOTA_USED, "Size of the keys and values below the prefix.", "prefix")?,
            expiries: series(
                TOKEN_EXPIRY,
                "Unix time at which the next token of the user expires, if one does.",
                "user",
            )?,
        })
    }

    pub fn set(&mut self, users: &Users, quotas: &[QuotaUsage]) {
        // For Prometheus, an empty label does not exist.
        let label = |quota: &QuotaUsage| format!("{}*", quota.prefix);
        self.limits.replace(quotas.iter().map(|quota| (label(quota), quota.limit_bytes)));
        self.usage.replace(quotas.iter().map(|quota| (label(quota), quota.used_bytes)));
        self.expiries.replace(expiry::next(users, unix_ms()).map(|(at, user, _)| (user.into(), at / 1000)));
    }

    /// Gives each metric a series, so that the reference lists it.
    #[cfg(test)]
    pub fn create_series(&self) {
        for series in [&self.limits, &self.usage, &self.expiries] {
            series.gauges.with_label_values(&[""]);
        }
    }
}
