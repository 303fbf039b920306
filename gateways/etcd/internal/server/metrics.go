package server

import (
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/namespace"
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
	etcd         etcdMetrics
	methods      map[string]func() methodMetrics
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
		etcd:     newEtcdMetrics(labelled),
		methods:  map[string]func() methodMetrics{},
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
		gauge(name, help+"; 0 while the namespace is not open.", g.ofHead(value))
	}
	m.etcd.describe(g)
	gauge("ready", "1 if the gateway can read its namespace, and otherwise 0.", g.readiness)
	gauge("quota_bytes", "Size at which the namespace refuses puts and leases.", func() float64 { return float64(g.config.QuotaBytes) })
	ofHead("size_bytes", "Size of the namespace, including old revisions", layout.Head.UsedBytes)
	ofHead("revision", "Newest revision", func(head layout.Head) int64 { return head.Revision })
	ofHead("compacted_revision", "Oldest revision that can be read", func(head layout.Head) int64 { return max(head.Compacted, 1) })
}

func (g *gateway) readiness() float64 {
	if g.unready() != nil {
		return 0
	}
	return 1
}

// ofNamespace returns a gauge that is 0 while the namespace is not open.
func (g *gateway) ofNamespace(value func(*namespace.Namespace) int64) func() float64 {
	return func() float64 {
		n, err := g.supervisor.Current()
		if err != nil {
			return 0
		}
		return float64(value(n))
	}
}

func (g *gateway) ofHead(value func(layout.Head) int64) func() float64 {
	return g.ofNamespace(func(n *namespace.Namespace) int64 {
		head, _ := n.Head()
		return value(head)
	})
}

// methodMetrics saves each call the search for its labels.
type methodMetrics struct {
	started prometheus.Counter
	// succeeded are the counters for the code OK.
	succeeded []prometheus.Counter
	counters  func(codes.Code) []prometheus.Counter
	durations []prometheus.Observer
}

// unknownMethod stands for those that are not registered, because clients must not choose the labels of a metric.
const unknownMethod = "unknown"

// addMethods has to run before the first call. A method only gets its series when it is called.
func (m *Metrics) addMethods(services map[string]grpc.ServiceInfo) {
	add := func(method string, info grpc.MethodInfo) {
		labels := grpcLabels(method, info)
		counters := func(code codes.Code) []prometheus.Counter {
			withCode := slices.Concat(labels, []string{code.String()})
			return []prometheus.Counter{m.calls.WithLabelValues(method, code.String()), m.etcd.handled.WithLabelValues(withCode...)}
		}
		m.methods[method] = sync.OnceValue(func() methodMetrics {
			durations := []prometheus.Observer{m.durations.WithLabelValues(method), m.etcd.handling.WithLabelValues(labels...)}
			return methodMetrics{m.etcd.started.WithLabelValues(labels...), counters(codes.OK), counters, durations}
		})
	}
	add(unknownMethod, grpc.MethodInfo{Name: unknownMethod})
	for service, info := range services {
		for _, method := range info.Methods {
			add("/"+service+"/"+method.Name, method)
		}
	}
}

// observe runs a call.
func (m *Metrics) observe(method string, call func() error) error {
	find, isKnown := m.methods[method]
	if !isKnown {
		find = m.methods[unknownMethod]
	}
	metrics := find()
	metrics.started.Inc()
	started := time.Now()
	err := call()
	seconds := time.Since(started).Seconds()

	counters := metrics.succeeded
	if err != nil {
		counters = metrics.counters(status.Code(err))
	}
	for _, counter := range counters {
		counter.Inc()
	}
	for _, histogram := range metrics.durations {
		histogram.Observe(seconds)
	}
	return err
}

func (m *Metrics) handler() http.Handler {
	return promhttp.HandlerFor(m.registry, promhttp.HandlerOpts{})
}
