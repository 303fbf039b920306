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
use crate::access::{self, Lifetime, METHODS, Right};
use crate::error::Reason;
use crate::proto::v1::CallCounters;
use crate::registry::RegistryExt as _;

/// The number of gRPC status codes (0 to 16).
const CODES: usize = 17;

/// The codes of requests that the cluster has failed to serve. With the others, the cause is the request or its client.
const FAILURES: [Code; 6] = [
    Code::Unknown,
    Code::DeadlineExceeded,
    Code::ResourceExhausted,
    Code::Internal,
    Code::Unavailable,
    Code::DataLoss,
];

/// What a method is for. Dashboards and alerts select by this label, so that they need no lists of methods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A read or write of a client, with one response.
    Call,
    /// Its duration depends on its size, and on how fast the client reads.
    Scan,
    /// A watch or a pipeline. It lasts until the client closes it.
    Stream,
    Peer,
    /// Administration, discovery and probes.
    Other,
}

impl Kind {
    fn of(method: &access::Method) -> Kind {
        match (method.right, method.lifetime) {
            (Right::Keys, Lifetime::Unary) => Kind::Call,
            (Right::Keys, Lifetime::Finite) => Kind::Scan,
            (Right::Keys, _) => Kind::Stream,
            (Right::Nodes, _) => Kind::Peer,
            _ => Kind::Other,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Kind::Call => "call",
            Kind::Scan => "scan",
            Kind::Stream => "stream",
            Kind::Peer => "peer",
            Kind::Other => "other",
        }
    }
}

/// The metrics of one method. They are kept here so that they don't have to be looked up for each request.
#[derive(Debug)]
struct Method {
    service: &'static str,
    method: &'static str,
    kind: Kind,
    seconds: Histogram,
    /// Counters by status code. They are created on first use, so that `/metrics` does not list 17 zeros per method.
    requests: [OnceLock<IntCounter>; CODES],
}

/// The metrics of the gRPC server.
#[derive(Debug)]
pub struct Grpc {
    requests: IntCounterVec,
    /// One counter for each of [`FAILURES`]. They exist from the start, or Prometheus would miss the first failures.
    failed_calls: [IntCounter; FAILURES.len()],
    failed_scans: [IntCounter; FAILURES.len()],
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
    /// See [`CallTimer::set_reason`].
    reason: Option<Reason>,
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
            &["service", "method", "kind"],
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
        let refused = registry.counter_vec(
            "rushkv_grpc_connections_refused_total",
            "Connections that the node closed: over a limit, idle, with the wrong protocol, or without a valid token.",
            &["reason"],
        )?;
        for reason in
            ["limit", "handshake_limit", "silent", "unread", "plaintext", "tls", "not_http", "no_token"]
        {
            refused.with_label_values(&[reason]);
        }

        let failures = registry.counter_vec(
            "rushkv_grpc_failures_total",
            "Requests of the kinds call and scan that the cluster failed to serve, in whole or in part. Invalid and \
             cancelled requests, missing rights, failed preconditions and full quotas don't count.",
            &["kind", "code"],
        )?;
        let failures =
            |kind: Kind| FAILURES.map(|code| failures.with_label_values(&[kind.label(), name(code)]));

        let split = |path: &'static str| path[1..].split_once('/').expect("METHODS holds /service/method");
        let methods = METHODS
            .iter()
            .map(|method| (split(method.path), Kind::of(method)))
            .chain([(("unknown", "unknown"), Kind::Other)])
            .map(|((service, method), kind)| Method {
                service,
                method,
                kind,
                seconds: seconds.with_label_values(&[service, method, kind.label()]),
                requests: [const { OnceLock::new() }; CODES],
            })
            .collect();
        let by_path = METHODS.iter().enumerate().map(|(index, method)| (method.path, index)).collect();
        Ok(Arc::new(Grpc {
            requests: registry.counter_vec("rushkv_grpc_requests_total",
                "Completed requests, by method and status code. HTTP requests count as their gRPC equivalents.",
            &["service", "method", "kind", "code"],
        )?,
            failed_calls: failures(Kind::Call),
failed_scans: failures(Kind::Scan),
            in_flight: registry.gauge("rushkv_grpc_requests_in_flight", "gRPC requests in flight.")?,
            connections: registry.gauge("rushkv_grpc_connections", "Open connections to the gRPC port.")?,
            refused,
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
            reason: None,
        }
    }

    /// Sums up the reads and writes of clients. Forwarded calls are not included, because they count as methods of `Peer`.
    pub fn client_calls(&self) -> CallCounters {
        let bounds_ms: Vec<f64> = LATENCY_SECONDS.iter().map(|bound| (bound * 1e6).round() / 1e3).collect();
        let failed = self.failed_calls.iter().map(IntCounter::get).sum();
        let mut sum = CallCounters { at_most: vec![0; bounds_ms.len()], bounds_ms, total: 0, failed };
        for method in self.methods.iter().filter(|method| method.kind == Kind::Call) {
            let sample = method.seconds.metric();
            sum.total += sample.get_histogram().get_sample_count();
            for (count, bucket) in sum.at_most.iter_mut().zip(sample.get_histogram().get_bucket()) {
                *count += bucket.cumulative_count();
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

    /// Sets why the request, or a part of it, has failed. The status does not always show that: a batch and a call of the
    /// Go version end with `OK`, and a full quota has the same status as an overloaded node.
    pub fn set_reason(&mut self, reason: Option<Reason>) {
        self.reason = reason;
    }

    /// Returns the index in [`FAILURES`], if the cluster has failed to serve the request.
    fn failure(&self) -> Option<usize> {
        let code = match self.reason {
            Some(Reason::QuotaExceeded) => return None,
            Some(reason) => reason.row().grpc,
            None => self.code,
        };
        FAILURES.iter().position(|failure| *failure == code)
    }
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        let method = &self.metrics.methods[self.method];
        method.seconds.observe(self.started.elapsed().as_secs_f64());
        method.requests[self.code as usize]
            .get_or_init(|| {
                let labels = [method.service, method.method, method.kind.label(), name(self.code)];
                self.metrics.requests.with_label_values(&labels)
            })
            .inc();
        match (method.kind, self.failure()) {
            (Kind::Call, Some(failure)) => self.metrics.failed_calls[failure].inc(),
            (Kind::Scan, Some(failure)) => self.metrics.failed_scans[failure].inc(),
            _ => {}
        }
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
        let line = "rushkv_grpc_requests_total{code=\"UNIMPLEMENTED\",kind=\"other\",method=\"unknown\",service=\"unknown\"} 4";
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
        assert!(
            text.contains("{code=\"CANCELLED\",kind=\"call\",method=\"Get\",service=\"rushkv.v1.Kv\"} 1"),
            "{text}"
        );
    }

    #[test]
    fn only_what_the_cluster_fails_to_serve_to_a_client_is_a_failure() {
        for (path, code, reason, expected) in [
            ("/rushkv.v1.Kv/Put", Code::Ok, None, (1, 0)),
            ("/rushkv.v1.Kv/Put", Code::Cancelled, None, (1, 0)),
            ("/rushkv.v1.Kv/Put", Code::FailedPrecondition, Some(Reason::PreconditionFailed), (1, 0)),
            ("/rushkv.v1.Kv/Put", Code::ResourceExhausted, Some(Reason::QuotaExceeded), (1, 0)),
            ("/rushkv.v1.Kv/Put", Code::ResourceExhausted, Some(Reason::DiskLow), (1, 1)),
            ("/rushkv.v1.Kv/Put", Code::ResourceExhausted, None, (1, 1)),
            ("/rushkv.v1.Kv/BatchWrite", Code::Ok, Some(Reason::Unavailable), (1, 1)),
            ("/rushkv.v1.Kv/Scan", Code::Unavailable, None, (0, 0)),
            ("/rushkv.v1.Kv/Watch", Code::Unavailable, None, (0, 0)),
            ("/rushkv.v1.Kv/Pipeline", Code::Ok, Some(Reason::Unavailable), (0, 0)),
            ("/rushkv.v1.Peer/Call", Code::Unavailable, None, (0, 0)),
            ("/rushkv.v1.Cluster/Info", Code::Unavailable, None, (0, 0)),
        ] {
            let grpc = Grpc::register(&Registry::new()).unwrap();
            let mut call = grpc.call(path);
            call.answered(code);
            call.set_reason(reason);
            drop(call);
            let CallCounters { total, failed, .. } = grpc.client_calls();
            assert_eq!((total, failed), expected, "{path} {code:?} {reason:?}");
        }
    }
}
