package server

import (
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/namespace"
)

// etcdMetrics have the names and labels that the usual alerts and dashboards for etcd query.
type etcdMetrics struct {
	factory          promauto.Factory
	started, handled *prometheus.CounterVec
	handling         *prometheus.HistogramVec
	commits          prometheus.Histogram
	failedCommits    prometheus.Counter
}

func newEtcdMetrics(registry prometheus.Registerer) etcdMetrics {
	factory := promauto.With(registry)
	labels := []string{"grpc_type", "grpc_service", "grpc_method"}
	return etcdMetrics{
		factory: factory,
		started: factory.NewCounterVec(prometheus.CounterOpts{Name: "grpc_server_started_total", Help: "Calls that have started."}, labels),
		handled: factory.NewCounterVec(
			prometheus.CounterOpts{Name: "grpc_server_handled_total", Help: "Calls that have ended."},
			[]string{"grpc_type", "grpc_service", "grpc_method", "grpc_code"},
		),
		handling: factory.NewHistogramVec(
			prometheus.HistogramOpts{Name: "grpc_server_handling_seconds", Help: "Duration of calls, and lifetime of streams."}, labels,
		),
		commits: factory.NewHistogram(prometheus.HistogramOpts{
			Name:    "etcd_disk_backend_commit_duration_seconds",
			Help:    "Time until a batch of writes is durable in RushKV.",
			Buckets: prometheus.ExponentialBuckets(0.001, 2, 14),
		}),
		failedCommits: factory.NewCounter(prometheus.CounterOpts{
			Name: "etcd_server_proposals_failed_total",
			Help: "Batches of writes that RushKV has refused, or whose outcome is unknown.",
		}),
	}
}

// grpcLabels returns the type, the service and the name of a method.
func grpcLabels(fullMethod string, info grpc.MethodInfo) []string {
	service, _, _ := strings.Cut(strings.TrimPrefix(fullMethod, "/"), "/")
	kind := "unary"
	if info.IsClientStream {
		kind = "bidi_stream"
	} else if info.IsServerStream {
		kind = "server_stream"
	}
	return []string{kind, service, info.Name}
}

// ObserveCommit is for [namespace.Config.OnCommit].
func (m *Metrics) ObserveCommit(took time.Duration, err error) {
	m.etcd.commits.Observe(took.Seconds())
	if err != nil {
		m.etcd.failedCommits.Inc()
	}
}

func (m etcdMetrics) describe(g *gateway) {
	gauge := func(name, help string, value func() float64) {
		m.factory.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, value)
	}
	constant := func(name, help string, labels prometheus.Labels) {
		m.factory.NewGauge(prometheus.GaugeOpts{Name: name, Help: help, ConstLabels: labels}).Set(1)
	}
	constant("etcd_server_version", "The release of etcd whose API the gateway has.", prometheus.Labels{"server_version": version.Version})
	constant("etcd_server_id", "The id of this member.", prometheus.Labels{"server_id": strconv.FormatUint(g.config.MemberID, 16)})
	gauge("etcd_server_has_leader", "1 if the gateway can read its namespace, and otherwise 0.", g.readiness)
	gauge("etcd_server_is_leader", "The same as etcd_server_has_leader, because each gateway can write.", g.readiness)
	gauge("etcd_server_quota_backend_bytes", "Size at which the namespace refuses puts and leases.", func() float64 {
		return float64(g.config.QuotaBytes)
	})
	gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the namespace, including old revisions.", g.ofHead(layout.Head.UsedBytes))
	gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "The same, because nothing is fragmented.", g.ofHead(layout.Head.UsedBytes))
	gauge("etcd_debugging_mvcc_current_revision", "Newest revision.", g.ofHead(func(head layout.Head) int64 { return head.Revision }))
	gauge("etcd_debugging_mvcc_keys_total", "Keys that exist.", g.ofNamespace(func(n *namespace.Namespace) int64 { return int64(n.Keys()) }))
}
