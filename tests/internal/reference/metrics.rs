//! Generates the page about metrics. Names, types, labels and descriptions come from the registry that `/metrics`
//! exports.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use prometheus::proto::{MetricFamily, MetricType};

use super::GENERATED;
use crate::metrics;

const ABOUT: &str = "\
# Metrics

Each node exports these metrics at `/metrics` on its HTTP port (9180 by default), in the Prometheus text format. Durations
are in seconds, sizes in bytes. [Monitoring](../operations/monitoring.md) describes how to collect them, and the dashboards
and alert rules that come with RushKV.
";

/// The sections of the page: the prefix of the metric names, the title, and an introduction that applies to all metrics
/// in the section.
const SECTIONS: [(&str, &str, &str); 14] = [
    ("rushkv_build", "Build", ""),
    (
        "rushkv_grpc_",
        "gRPC",
        "`service` and `method` are those of the API; other paths count as `unknown`. `code` is the name of the gRPC \
         status, such as `OK` or `UNAVAILABLE`. Calls that the client cancelled, or whose response it did not read, count \
         as `CANCELLED`. The calls of the Go version report failures in the response, so they count as `OK`. `kind` is `call` \
         (a read or write of a client, also within a pipeline), `scan`, `stream` (a watch or a pipeline), `peer` (from \
         another node) or `other` (administration, discovery and probes).",
    ),
    (
        "rushkv_user_",
        "Users",
        "The node that receives a call for keys counts it. `user` is the name in the audit log. The counters of a user end \
         when it has had no connection to the node for an hour. A client [without a token](../operations/monitoring.md#collect-metrics) gets only \
         the earliest expiry, without `user`.",
    ),
    (
        "rushkv_quota_",
        "Quotas",
        "Each node exports the usage in the whole cluster, so use `max`, not `sum`. `prefix` ends with `*`. A client without a \
         token gets only the fullest quota, without `prefix`.",
    ),
    ("rushkv_node_", "Node", ""),
    ("rushkv_engine_", "Storage engine", ""),
    (
        "rushkv_cluster_",
        "Cluster",
        "The cluster as this node knows it. A disconnected node exports the last values that it received, and a node \
         without a cluster exports 0.",
    ),
    (
        "rushkv_transaction",
        "Transactions",
        "The result is `succeeded`, `condition_failed` or `error`. The other metrics are about transactions across partitions.",
    ),
    (
        "rushkv_watch",
        "Watches",
        "Frequent resets mean that watchers are too slow, or that `memory` is too small.",
    ),
    (
        "rushkv_routing_",
        "Routing",
        "Clients that know the leaders cause no `forwarded` calls. A batch counts once for each partition, and a retried \
         call counts again. Scans are not counted.",
    ),
    (
        "rushkv_raft_",
        "Replication",
        "These metrics cover all Raft groups of the node, including the metadata group.",
    ),
    (
        "rushkv_transport_",
        "Connections between nodes",
        "`peer` is the number of the other node, and `class` is `control` (votes and heartbeats), `append` (log entries), \
         `snapshot` or `probe` (a test of the link). The series of a peer end when it leaves the cluster. Messages from other nodes count as `unknown`. \
         Responses are not counted.",
    ),
    ("rushkv_wal_", "Write-ahead log", ""),
    ("process_", "Process", ""),
];

pub fn page() -> String {
    let families = all();
    let mut out = format!("{GENERATED}{ABOUT}");
    let mut rest: BTreeSet<&str> = families.iter().map(MetricFamily::name).collect();
    for (prefix, title, about) in SECTIONS {
        let _ = write!(out, "\n## {title}\n\n");
        if !about.is_empty() {
            let _ = write!(out, "{about}\n\n");
        }
        out.push_str("| name | type | labels | description |\n|---|---|---|---|\n");
        for family in families.iter().filter(|family| family.name().starts_with(prefix)) {
            rest.remove(family.name());
            let kind = match family.get_field_type() {
                MetricType::COUNTER => "counter",
                MetricType::GAUGE => "gauge",
                MetricType::HISTOGRAM => "histogram",
                other => panic!("{other:?} is not described on this page"),
            };
            let labels = family.get_metric()[0].get_label();
            let labels: Vec<String> = labels.iter().map(|label| format!("`{}`", label.name())).collect();
            let (name, labels, help) = (family.name(), labels.join(", "), family.help());
            assert!(help.ends_with('.'), "the help of {name} is not a sentence");
            let _ = writeln!(out, "| `{name}` | {kind} | {labels} | {help} |");
        }
    }
    assert!(rest.is_empty(), "no section has {rest:?}");
    out
}

/// Returns all metrics. A metric with labels is only listed once it has a time series, so this function creates one for
/// each.
fn all() -> Vec<MetricFamily> {
    let registry = metrics::new_registry();
    let grpc = metrics::Grpc::register(&registry).unwrap();
    grpc.call("/rushkv.v1.Kv/Put").answered(tonic::Code::Ok);
    grpc.connection_refused("limit");
    register_all(&registry);
    registry.gather()
}

/// Registers all metrics of a node, each with at least one series. This makes it possible to list them in
/// `docs/reference/metrics.md`.
fn register_all(registry: &prometheus::Registry) {
    crate::transport::Metrics::register(registry).unwrap().create_series();
    crate::raft::Metrics::register(registry).unwrap();
    crate::wal::Metrics::register(registry).unwrap();
    crate::replicas::upkeep::checkpoints::register(registry).unwrap();
    let supervisor = std::sync::Arc::new(crate::supervisor::Supervisor::default());
    supervisor.register(registry).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        supervisor.start(crate::supervisor::Job::new("", &supervisor, async |_, _| Ok(())))
    });
    crate::compaction::register(registry).unwrap();
    crate::daemon::stderr::register(registry).unwrap();
    let gauges = crate::cluster::gauges::Gauges::register(registry).unwrap();
    gauges.info.with_label_values(&["", "", ""]);
    gauges.teams.create_series();
    crate::traffic::Traffic::register(registry).unwrap().user("");
    crate::integrity::consistency_check::Metrics::register(registry).unwrap();
    crate::integrity::scrub::Metrics::register(registry).unwrap();
    crate::router::metrics::Metrics::register(registry).unwrap();
}
