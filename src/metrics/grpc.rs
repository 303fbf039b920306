//! Metrics of the gRPC server: requests by method and status code, their duration, and open connections.
//!
//! Method labels come from a fixed list. Other paths are counted as `unknown`, so that clients can't create new time
//! series with requests for methods that don't exist.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use prometheus::core::Metric as _;
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Registry};
use rustc_hash::FxHashMap;
use tonic::Code;

use super::LATENCY_SECONDS;
use crate::access::{Lifetime, METHODS, Right};
use crate::proto::v1::CallCounters;
use crate::registry::RegistryExt as _;

/// The number of gRPC status codes (0 to 16).
const CODES: usize = 17;

/// The metrics of one method. They are kept here so that they don't have to be looked up for each request.
#[derive(Debug)]
struct Method {
    service: &'static str,
    method: &'static str,
    seconds: Histogram,
    /// Counters by status code. They are created on first use, so that `/metrics` does not list 17 zeros per method.
    requests: [OnceLock<IntCounter>; CODES],
}

/// The metrics of the gRPC server.
#[derive(Debug)]
pub struct Grpc {
    requests: IntCounterVec,
    in_flight: IntGauge,
    pub(crate) connections: IntGauge,
    refused: IntCounterVec,
    access_denied: IntCounterVec,
    pub(crate) answer_bytes: IntGauge,
    pub(crate) responses_aborted: IntCounter,
    /// One entry for each of [`METHODS`], followed by `unknown`.
    methods: Vec<Method>,
    /// The default hasher would cost 2 % of a get. Its protection is not needed, because callers can't add keys.
    by_path: FxHashMap<&'static str, usize>,
}

/// A request in flight. When this value is dropped, the request is counted. If [`CallTimer::answered`] has not been called
/// by then, the request counts as cancelled by the client.
#[derive(Debug)]
pub struct CallTimer {
    metrics: Arc<Grpc>,
    method: usize,
    started: Instant,
    code: Code,
    is_final: bool,
}

impl Grpc {
    /// Registers the metrics of the gRPC server.
    ///
    /// # Errors
    /// Returns an error if `registry` already contains a metric with one of the names.
    pub fn register(registry: &Registry) -> prometheus::Result<Arc<Grpc>> {
        let seconds = HistogramVec::new(
            HistogramOpts::new(
                "rushkv_grpc_request_duration_seconds",
                "Duration of gRPC requests, from the headers to the end of the response or stream.",
            )
            .buckets(LATENCY_SECONDS.to_vec()),
            &["service", "method"],
        )?;
        let seconds = registry.add(seconds)?;
        let access_denied = registry.counter_vec("rushkv_grpc_access_denied_total",
                "Calls and requests for metrics that were rejected because of their token, the rules of their user, or a foreign web page.",
            &["reason"],
        )?;
        // Export these from the start, because Prometheus can't compute the rate of a counter that has just appeared.
        for reason in
            ["not_a_node", "no_token", "invalid_token", "expired_token", "not_allowed", "foreign_page"]
        {
            access_denied.with_label_values(&[reason]);
        }

        let split = |path: &'static str| path[1..].split_once('/').expect("METHODS holds /service/method");
        let methods = METHODS
            .iter()
            .map(|method| split(method.path))
            .chain([("unknown", "unknown")])
            .map(|(service, method)| Method {
                service,
                method,
                seconds: seconds.with_label_values(&[service, method]),
                requests: [const { OnceLock::new() }; CODES],
            })
            .collect();
        let by_path = METHODS.iter().enumerate().map(|(index, method)| (method.path, index)).collect();
        Ok(Arc::new(Grpc {
            requests: registry.counter_vec("rushkv_grpc_requests_total",
                "Completed requests, by method and status code. HTTP requests count as their gRPC equivalents.",
            &["service", "method", "code"],
        )?,
            in_flight: registry.gauge("rushkv_grpc_requests_in_flight", "gRPC requests in flight.")?,
            connections: registry.gauge("rushkv_grpc_connections", "Open connections to the gRPC port.")?,
            refused: registry.counter_vec("rushkv_grpc_connections_refused_total",
                "Connections that the node closed: over a limit, idle, with the wrong protocol, or without a valid token.",
            &["reason"],
        )?,
            access_denied,
            answer_bytes: registry.gauge(
            "rushkv_grpc_response_buffer_bytes",
            "Bytes of responses that clients have not received yet.",
        )?,
            responses_aborted: registry.counter(
            "rushkv_grpc_responses_aborted_total",
            "Responses aborted because their clients did not read them.",
        )?,
            methods,
            by_path,
        }))
    }

    /// Records the start of a request to `path` (`/service/method`).
    pub fn call(self: &Arc<Grpc>, path: &str) -> CallTimer {
        self.in_flight.inc();
        CallTimer {
            metrics: self.clone(),
            method: self.by_path.get(path).copied().unwrap_or(METHODS.len()),
            started: Instant::now(),
            code: Code::Cancelled,
            is_final: false,
        }
    }

    /// Sums up the reads and writes of clients. Forwarded calls are not included, because they count as methods of `Peer`.
    pub fn client_calls(&self) -> CallCounters {
        use Code::*;
        let bounds_ms: Vec<f64> = LATENCY_SECONDS.iter().map(|it| (it * 1e6).round() / 1e3).collect();
        let mut sum = CallCounters { at_most: vec![0; bounds_ms.len()], bounds_ms, total: 0, failed: 0 };
        let methods = METHODS.iter().zip(&self.methods);
        for (_, method) in
            methods.filter(|(row, _)| (row.right, row.lifetime) == (Right::Keys, Lifetime::Unary))
        {
            let sample = method.seconds.metric();
            sum.total += sample.get_histogram().get_sample_count();
            for (count, bucket) in sum.at_most.iter_mut().zip(sample.get_histogram().get_bucket()) {
                *count += bucket.cumulative_count();
            }
            for code in [Unknown, DeadlineExceeded, ResourceExhausted, Internal, Unavailable, DataLoss] {
                sum.failed += method.requests[code as usize].get().map_or(0, IntCounter::get);
            }
        }
        sum
    }

    #[cfg(test)]
    fn in_flight(&self) -> usize {
        usize::try_from(self.in_flight.get()).unwrap_or(0)
    }

    /// Counts a connection that the node has closed. `reason` is one of a few fixed strings.
    pub fn connection_refused(&self, reason: &'static str) {
        self.refused.with_label_values(&[reason]).inc();
    }

    /// Counts a call that was rejected because of its token or the user's rights. `reason` is one of a few fixed
    /// strings.
    pub fn access_denied(&self, reason: &'static str) {
        self.access_denied.with_label_values(&[reason]).inc();
    }
}

impl CallTimer {
    /// Sets the status code that the client receives.
    pub fn answered(&mut self, code: Code) {
        if !self.is_final {
            self.code = code;
        }
    }

    /// Sets the code of an error within a message. The status of its stream no longer counts.
    pub fn failed(&mut self, code: Code) {
        self.code = code;
        self.is_final = true;
    }
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        let method = &self.metrics.methods[self.method];
        method.seconds.observe(self.started.elapsed().as_secs_f64());
        method.requests[self.code as usize]
            .get_or_init(|| {
                self.metrics.requests.with_label_values(&[method.service, method.method, name(self.code)])
            })
            .inc();
        self.metrics.in_flight.dec();
    }
}

/// Returns the name of a status code as defined by the gRPC specification.
fn name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_paths_create_no_labels() {
        let registry = Registry::new();
        let grpc = Grpc::register(&registry).unwrap();
        for path in ["/rushkv.v1.Kv/Nope", "/x/y", "", "/"] {
            grpc.call(path).answered(Code::Unimplemented);
        }
        let text = crate::metrics::text(&registry).unwrap();
        let line =
            "rushkv_grpc_requests_total{code=\"UNIMPLEMENTED\",method=\"unknown\",service=\"unknown\"} 4";
        assert!(text.contains(line), "{text}");
        assert!(!text.contains("Nope"), "{text}");
    }

    #[test]
    fn dropped_request_counts_as_cancelled() {
        let registry = Registry::new();
        let grpc = Grpc::register(&registry).unwrap();
        let call = grpc.call("/rushkv.v1.Kv/Get");
        assert_eq!(grpc.in_flight(), 1);
        drop(call);
        assert_eq!(grpc.in_flight(), 0);
        let text = crate::metrics::text(&registry).unwrap();
        assert!(text.contains("{code=\"CANCELLED\",method=\"Get\",service=\"rushkv.v1.Kv\"} 1"), "{text}");
    }
}
