package server

import (
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"google.golang.org/grpc/codes"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// Metrics are those of one gateway.
type Metrics struct {
	// Conflicts is counted by the namespace.
	Conflicts prometheus.Counter

	registry     *prometheus.Registry
	factory      promauto.Factory
	calls        *prometheus.CounterVec
	durations    *prometheus.HistogramVec
	watchStreams prometheus.Gauge
}

// NewMetrics labels all metrics of the gateway with the namespace.
func NewMetrics(namespace string) *Metrics {
	registry := prometheus.NewRegistry()
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	labelled := prometheus.WrapRegistererWith(prometheus.Labels{"etcd_namespace": namespace}, registry)
	factory := promauto.With(prometheus.WrapRegistererWithPrefix("rushkv_etcd_", labelled))
	return &Metrics{
		registry: registry,
		factory:  factory,
		Conflicts: factory.NewCounter(prometheus.CounterOpts{
			Name: "conflicts_total",
			Help: "Batches of writes that were evaluated again, because another gateway wrote first.",
		}),
		calls: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "calls_total",
			Help: "Calls that have ended, by their gRPC method and status code.",
		}, []string{"method", "code"}),
		durations: factory.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "call_duration_seconds",
			Help:    "Duration of calls, and lifetime of streams.",
			Buckets: prometheus.ExponentialBuckets(0.001, 2, 14),
		}, []string{"method"}),
		watchStreams: factory.NewGauge(prometheus.GaugeOpts{Name: "watch_streams", Help: "Open streams of watchers."}),
	}
}

// describe adds the gauges that follow the namespace.
func (m *Metrics) describe(g *gateway) {
	gauge := func(name, help string, value func() float64) {
		m.factory.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, value)
	}
	ofHead := func(name, help string, value func(layout.Head) int64) {
		gauge(name, help+"; 0 while the namespace is not open.", func() float64 {
			n, err := g.supervisor.Current()
			if err != nil {
				return 0
			}
			head, _ := n.Head()
			return float64(value(head))
		})
	}
	gauge("ready", "1 if the gateway can read its namespace, and otherwise 0.", func() float64 {
		if n, err := g.supervisor.Current(); err != nil || n.Contact().Err() != nil {
			return 0
		}
		return 1
	})
	gauge("quota_bytes", "Size at which the namespace refuses puts and leases.", func() float64 { return float64(g.config.QuotaBytes) })
	ofHead("size_bytes", "Size of the namespace, including old revisions", layout.Head.UsedBytes)
	ofHead("revision", "Newest revision", func(head layout.Head) int64 { return head.Revision })
	ofHead("compacted_revision", "Oldest revision that can be read", func(head layout.Head) int64 { return max(head.Compacted, 1) })
}

func (m *Metrics) observe(method string, code codes.Code, duration time.Duration) {
	m.calls.WithLabelValues(method, code.String()).Inc()
	m.durations.WithLabelValues(method).Observe(duration.Seconds())
}

func (m *Metrics) handler() http.Handler {
	return promhttp.HandlerFor(m.registry, promhttp.HandlerOpts{})
}
