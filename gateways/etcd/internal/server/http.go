package server

import (
	"context"
	"encoding/json"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"go.etcd.io/etcd/api/v3/etcdserverpb/gw"
	"go.etcd.io/etcd/api/v3/version"
	electiongw "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb/gw"
	lockgw "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb/gw"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/rushkv/rushkv/gateways/etcd/internal/config"
)

const (
	// maxBodyBytes has room for the largest message in Base64.
	maxBodyBytes = 2 * maxMessageBytes
)

func (g *gateway) newWebServer(routes http.Handler, listener Listener) *http.Server {
	withHealth := http.NewServeMux()
	withHealth.Handle("/", g.refuseOtherHosts(routes, listener))
	// Probes send any name, and learn nothing of the keys.
	g.addHealthRoutes(withHealth)
	return &http.Server{
		Handler: refuseWebPages(http.MaxBytesHandler(withHealth, maxBodyBytes)),
		ConnContext: func(ctx context.Context, connection net.Conn) context.Context {
			return context.WithValue(ctx, originKey{}, listener.originOf(connection))
		},
		ReadHeaderTimeout: handshakeTimeout,
		IdleTimeout:       10 * time.Minute,
		MaxHeaderBytes:    64 << 10,
		ErrorLog:          slog.NewLogLogger(slog.Default().Handler(), slog.LevelDebug),
	}
}

// refuseWebPages keeps a browser from lending its place in the network, or its certificate, to a foreign page. The gateway has no pages
// of its own.
func refuseWebPages(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if site := r.Header.Get("Sec-Fetch-Site"); r.Header.Get("Origin") != "" || site != "" && site != "none" {
			http.Error(w, "rushkv-etcd: web pages can't call the gateway", http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// refuseOtherHosts exists because a page can point its own name at this machine, and then counts as having the same origin. It can't do
// so with an address, or without a name.
func (g *gateway) refuseOtherHosts(next http.Handler, listener Listener) http.Handler {
	if !listener.IsLoopback || listener.TLS != nil {
		return next
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		host := (&url.URL{Host: r.Host}).Hostname()
		isAdvertised := slices.ContainsFunc(g.config.AdvertisedHosts, func(own string) bool { return strings.EqualFold(own, host) })
		if host == "" || net.ParseIP(host) != nil || config.IsLoopback(host) || isAdvertised {
			next.ServeHTTP(w, r)
			return
		}
		const text = "rushkv-etcd: the header Host names another machine; use localhost, or add the URL of the proxy to advertise-client-urls"
		http.Error(w, text, http.StatusMisdirectedRequest)
	})
}

func (g *gateway) newMetricsRoutes() *http.ServeMux {
	routes := http.NewServeMux()
	routes.Handle("GET /metrics", g.metrics.handler())
	return routes
}

func (g *gateway) newClientRoutes(ctx context.Context, self *grpc.ClientConn) (http.Handler, error) {
	asInEtcd := &runtime.JSONPb{
		MarshalOptions:   protojson.MarshalOptions{UseProtoNames: true},
		UnmarshalOptions: protojson.UnmarshalOptions{DiscardUnknown: true},
	}
	calls := runtime.NewServeMux(
		runtime.WithMarshalerOption(runtime.MIMEWildcard, asInEtcd),
		runtime.WithForwardResponseOption(reserveResponse),
		runtime.WithMetadata(relayOrigin),
	)
	for _, register := range []func(context.Context, *runtime.ServeMux, *grpc.ClientConn) error{
		gw.RegisterKVHandler,
		gw.RegisterWatchHandler,
		gw.RegisterLeaseHandler,
		gw.RegisterClusterHandler,
		gw.RegisterMaintenanceHandler,
		gw.RegisterAuthHandler,
		lockgw.RegisterLockHandler,
		electiongw.RegisterElectionHandler,
	} {
		if err := register(ctx, calls, self); err != nil {
			return nil, err
		}
	}

	routes := g.newMetricsRoutes()
	metered := g.meterJSON(calls)
	routes.Handle("/v3/", metered)
	routes.HandleFunc("/v3beta/", func(w http.ResponseWriter, r *http.Request) {
		r.URL.Path, r.URL.RawPath = "/v3/"+strings.TrimPrefix(r.URL.Path, "/v3beta/"), ""
		metered.ServeHTTP(w, r)
	})
	routes.HandleFunc("GET /version", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, version.Versions{Server: version.Version, Cluster: etcdRelease, Storage: etcdRelease})
	})
	return routes, nil
}

func writeJSON(w http.ResponseWriter, code int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	// This only fails if the client has left.
	_ = json.NewEncoder(w).Encode(body)
}
