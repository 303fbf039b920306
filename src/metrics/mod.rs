//! Prometheus metrics of the process and of the gRPC server, and the registry for the metrics of all layers.
//!
//! The write-ahead log, the Raft groups and the node register their own metrics. `docs/reference/metrics.md` documents
//! every metric.

mod anonymous;
mod grpc;
mod process;

use prometheus::{Registry, TextEncoder};

use crate::registry::RegistryExt as _;
pub use anonymous::{QUOTA_LIMIT, QUOTA_USED, TOKEN_EXPIRY};
pub use grpc::{CallTimer, Grpc};
use process::Process;

/// Upper bounds of latency histograms, in seconds. They range from 50 us (a read from memory over loopback takes about
/// 100 us, an fsync on a fast disk 130 us) to 10 s (the default deadline). With three buckets per decade, quantiles are
/// off by a factor of 2.5 at most.
pub const LATENCY_SECONDS: [f64; 17] = [
    0.000_05, 0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0,
    10.0,
];

/// The content type of [`text`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Creates the registry for all metrics. It always contains those of the process and the build.
///
/// # Panics
/// Never in practice: a new registry has no conflicting names.
pub fn new_registry() -> Registry {
    let registry = Registry::new();
    let help = "Build information in the labels; the value is always 1.";
    registry
        .gauge_vec("rushkv_build_info", help, &["version", "arch", "os"])
        .expect("the name and the labels are valid, and the registry is empty")
        .with_label_values(&[env!("CARGO_PKG_VERSION"), std::env::consts::ARCH, std::env::consts::OS])
        .set(1);
    registry.register(Box::new(Process::new())).expect("no other metric is named process_*");
    registry
}

/// Formats the metrics in `registry` in the Prometheus text format.
pub fn text(registry: &Registry) -> prometheus::Result<String> {
    TextEncoder::new().encode_to_string(&registry.gather())
}

/// Like [`text`], but without the names of users and the prefixes of quotas.
pub fn anonymous_text(registry: &Registry) -> prometheus::Result<String> {
    let mut families = registry.gather();
    anonymous::remove_names(&mut families);
    TextEncoder::new().encode_to_string(&families)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_contains_the_build() {
        let text = text(&new_registry()).unwrap();
        assert!(
            text.contains(&format!("rushkv_build_info{{arch=\"{}\"", std::env::consts::ARCH))
                && text.contains(&format!("version=\"{}\"}} 1", env!("CARGO_PKG_VERSION"))),
            "{text}"
        );
    }

    #[test]
    fn buckets_are_ascending() {
        assert!(LATENCY_SECONDS.windows(2).all(|pair| pair[0] < pair[1]));
    }
}
