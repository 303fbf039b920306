package server

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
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
	// probeTimeout outlasts an election.
	probeTimeout = 4 * time.Second
)

func newWebServer(routes http.Handler, listener Listener) *http.Server {
	return &http.Server{
		Handler:           refuseWebPages(http.MaxBytesHandler(routes, maxBodyBytes), listener),
		ReadHeaderTimeout: handshakeTimeout,
		IdleTimeout:       10 * time.Minute,
		MaxHeaderBytes:    64 << 10,
		ErrorLog:          slog.NewLogLogger(slog.Default().Handler(), slog.LevelDebug),
	}
}

// refuseWebPages keeps a browser from lending its place in the network, or its certificate, to a foreign page. The gateway has no pages
// of its own.
func refuseWebPages(next http.Handler, listener Listener) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		host := r.Host
		if name, _, err := net.SplitHostPort(host); err == nil {
			host = name
		}
		switch site := r.Header.Get("Sec-Fetch-Site"); {
		case r.Header.Get("Origin") != "" || site != "" && site != "none":
			http.Error(w, "rushkv-etcd: web pages can't call the gateway", http.StatusForbidden)
		case listener.IsLoopback && listener.TLS == nil && !config.IsLoopback(host):
			// A page can point its own name at this machine, and then counts as having the same origin.
			http.Error(w, "rushkv-etcd: the header Host names another machine; use localhost or 127.0.0.1", http.StatusMisdirectedRequest)
		default:
			next.ServeHTTP(w, r)
		}
	})
}

func (g *gateway) newMetricsRoutes() *http.ServeMux {
	routes := http.NewServeMux()
	routes.Handle("GET /metrics", g.metrics.handler())
	routes.HandleFunc("GET /health", g.serveHealth)
	routes.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "ok", http.StatusOK) })
	routes.HandleFunc("GET /readyz", func(w http.ResponseWriter, r *http.Request) {
		if _, err := g.probe(r.Context()); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		} else {
			http.Error(w, "ok", http.StatusOK)
		}
	})
	return routes
}

func (g *gateway) newClientRoutes(ctx context.Context, self *grpc.ClientConn) (http.Handler, error) {
	asInEtcd := &runtime.JSONPb{
		MarshalOptions:   protojson.MarshalOptions{UseProtoNames: true},
		UnmarshalOptions: protojson.UnmarshalOptions{DiscardUnknown: true},
	}
	calls := runtime.NewServeMux(runtime.WithMarshalerOption(runtime.MIMEWildcard, asInEtcd), runtime.WithForwardResponseOption(reserveResponse))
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
	routes.Handle("/v3/", g.meterJSON(calls))
	routes.HandleFunc("GET /version", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, version.Versions{Server: version.Version, Cluster: etcdRelease, Storage: etcdRelease})
	})
	return routes, nil
}

// health has etcd's form, with a boolean as a string.
type health struct {
	Health string `json:"health"`
	Reason string `json:"reason"`
}

// probe returns the cause of a failure, for which calls only have the words of etcd.
func (g *gateway) probe(ctx context.Context) (isFull bool, err error) {
	n, err := g.supervisor.Current()
	if err != nil {
		return false, err
	}
	if err := context.Cause(n.Contact()); err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	head, err := n.Refresh(ctx)
	if err != nil {
		return false, fmt.Errorf("can't read from RushKV: %w", err)
	}
	return n.IsFull(head), nil
}

func (g *gateway) serveHealth(w http.ResponseWriter, r *http.Request) {
	switch isFull, err := g.probe(r.Context()); {
	case err != nil:
		writeJSON(w, http.StatusServiceUnavailable, health{"false", err.Error()})
	case isFull && !slices.Contains(r.URL.Query()["exclude"], "NOSPACE"):
		writeJSON(w, http.StatusServiceUnavailable, health{"false", "ALARM NOSPACE"})
	default:
		writeJSON(w, http.StatusOK, health{Health: "true"})
	}
}

func writeJSON(w http.ResponseWriter, code int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	// This only fails if the client has left.
	_ = json.NewEncoder(w).Encode(body)
}
