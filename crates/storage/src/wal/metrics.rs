//! Prometheus metrics of the write-ahead log.

use prometheus::{Histogram, IntCounter, IntGauge, Registry, exponential_buckets as exponential};
use rushkv_base::registry::RegistryExt as _;

/// The log's metrics. Clones share their values.
#[derive(Debug, Clone)]
pub struct Metrics {
    pub(super) fsync_seconds: Histogram,
    pub(super) batch_records: Histogram,
    pub(super) batch_bytes: Histogram,
    pub(super) written_bytes: IntCounter,
    pub(super) copied_bytes: IntCounter,
    pub(super) rotations: IntCounter,
    pub(super) segments: IntGauge,
    pub(super) bytes: IntGauge,
    pub(super) cached_bytes: IntGauge,
    pub(super) pinned: IntGauge,
}

impl Metrics {
    /// Creates the metrics and registers them in `registry`.
    ///
    /// # Errors
    /// The registry already contains metrics with these names.
    pub fn register(registry: &Registry) -> prometheus::Result<Metrics> {
        Ok(Metrics {
            // The buckets range from 50 us (a fast NVMe drive) to 26 s (a stalled volume).
            fsync_seconds: registry.histogram(
                "rushkv_wal_fsync_duration_seconds",
                "Duration of an fsync of the write-ahead log.",
                &exponential(0.000_05, 2.0, 20)?,
            )?,
            batch_records: registry.histogram(
                "rushkv_wal_batch_records",
                "Records that one fsync of the write-ahead log makes durable, across all groups.",
                &exponential(1.0, 2.0, 14)?,
            )?,
            batch_bytes: registry.histogram(
                "rushkv_wal_batch_bytes",
                "Bytes that one fsync of the write-ahead log makes durable.",
                &exponential(64.0, 4.0, 10)?,
            )?,
            written_bytes: registry
                .counter("rushkv_wal_written_bytes_total", "Bytes written to the write-ahead log.")?,
            copied_bytes: registry.counter(
                "rushkv_wal_copied_bytes_total",
                "Bytes of live data rewritten to release old segments.",
            )?,
            rotations: registry
                .counter("rushkv_wal_rotations_total", "Segments started by the write-ahead log.")?,
            segments: registry.gauge("rushkv_wal_segments", "Segments of the write-ahead log in use.")?,
            bytes: registry
                .gauge("rushkv_wal_bytes", "Size of all segments on disk, including spare files.")?,
            cached_bytes: registry
                .gauge("rushkv_wal_cached_bytes", "Size of the log entries cached in memory.")?,
            pinned: registry.gauge(
                "rushkv_wal_pinned_logs",
                "Logs that are too large to be copied forward and keep old segments on disk.",
            )?,
        })
    }
}
