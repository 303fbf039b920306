//! Removes the names of users and the prefixes of quotas from the metrics, for a client that has no token.
//!
//! The series that an alert would fire for stay, without their labels. So the same alert rules work with and without a token.

use prometheus::proto::{LabelPair, Metric, MetricFamily};

pub const QUOTA_USED: &str = "rushkv_quota_used_bytes";
pub const QUOTA_LIMIT: &str = "rushkv_quota_limit_bytes";
pub const TOKEN_EXPIRY: &str = "rushkv_user_token_expiry_timestamp_seconds";

/// The labels whose values only users with the rule `monitor` may see.
const PRIVATE_LABELS: [&str; 2] = ["user", "prefix"];

/// Of the series with names, keeps only the fullest quota and the token that expires first.
pub(super) fn remove_names(families: &mut Vec<MetricFamily>) {
    let fullest = fullest_quota(families);
    let earliest = earliest_token(families);
    for family in families.iter_mut() {
        let kept = match family.name() {
            QUOTA_USED | QUOTA_LIMIT => fullest.as_deref(),
            TOKEN_EXPIRY => earliest.as_deref(),
            _ => None,
        };
        family.mut_metric().retain_mut(|series| match private_name(series) {
            None => true,
            Some(name) if Some(name) == kept => {
                series.set_label(Vec::new());
                true
            }
            Some(_) => false,
        });
    }
    // The encoder refuses a metric without series.
    families.retain(|family| !family.get_metric().is_empty());
}

fn private_name(series: &Metric) -> Option<&str> {
    series.get_label().iter().find(|label| PRIVATE_LABELS.contains(&label.name())).map(LabelPair::value)
}

/// Returns the series of a gauge, by their private names.
fn values<'a>(families: &'a [MetricFamily], gauge: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
    let family = families.iter().filter(move |family| family.name() == gauge);
    family
        .flat_map(MetricFamily::get_metric)
        .filter_map(|series| Some((private_name(series)?, series.get_gauge().get_value())))
}

fn fullest_quota(families: &[MetricFamily]) -> Option<String> {
    let limits: std::collections::BTreeMap<&str, f64> = values(families, QUOTA_LIMIT).collect();
    let shares = values(families, QUOTA_USED)
        .filter_map(|(prefix, used)| Some((prefix, used / limits.get(prefix)?.max(1.0))));
    shares.max_by(|one, other| one.1.total_cmp(&other.1)).map(|(prefix, _)| prefix.into())
}

fn earliest_token(families: &[MetricFamily]) -> Option<String> {
    values(families, TOKEN_EXPIRY).min_by(|one, other| one.1.total_cmp(&other.1)).map(|(user, _)| user.into())
}

#[cfg(test)]
mod tests {
    use prometheus::Registry;

    use super::*;
    use crate::registry::RegistryExt as _;

    #[test]
    fn only_the_worst_quota_and_token_remain_and_have_no_names() {
        let registry = Registry::new();
        for (gauge, label, series) in [
            (QUOTA_USED, "prefix", [("large/*", 500), ("small/*", 95)]),
            (QUOTA_LIMIT, "prefix", [("large/*", 1000), ("small/*", 100)]),
            (TOKEN_EXPIRY, "user", [("early", 7), ("late", 9)]),
            ("calls", "user", [("early", 1), ("late", 2)]),
            ("peers", "peer", [("1", 1), ("2", 0)]),
        ] {
            let gauges = registry.gauge_vec(gauge, "Help.", &[label]).unwrap();
            for (name, value) in series {
                gauges.with_label_values(&[name]).set(value);
            }
        }
        let text = crate::metrics::anonymous_text(&registry).unwrap();
        assert_eq!(
            Vec::from_iter(text.lines().filter(|line| !line.starts_with('#'))),
            [
                "peers{peer=\"1\"} 1",
                "peers{peer=\"2\"} 0",
                "rushkv_quota_limit_bytes 100",
                "rushkv_quota_used_bytes 95",
                "rushkv_user_token_expiry_timestamp_seconds 7",
            ]
        );
    }
}
