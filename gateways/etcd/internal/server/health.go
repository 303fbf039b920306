package server

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

const (
	// probeTimeout outlasts an election.
	probeTimeout = 4 * time.Second
	// healthInterval is how often gRPC's health service is updated.
	healthInterval = 200 * time.Millisecond
)

// unready returns why the gateway can't serve, as far as it knows without a call.
func (g *gateway) unready() error {
	n, err := g.supervisor.Current()
	if err != nil {
		return err
	}
	return context.Cause(n.Contact())
}

// newHealthService follows the gateway until it stops.
func (g *gateway) newHealthService() *health.Server {
	service := health.NewServer()
	update := func() {
		status := healthpb.HealthCheckResponse_SERVING
		if g.unready() != nil {
			status = healthpb.HealthCheckResponse_NOT_SERVING
		}
		service.SetServingStatus("", status)
	}
	update()
	go func() {
		defer service.Shutdown()
		for ticks := time.Tick(healthInterval); g.stopping.Err() == nil; <-ticks {
			update()
		}
	}()
	return service
}

// probe returns the cause of a failure, for which calls only have the words of etcd.
func (g *gateway) probe(ctx context.Context) (isFull bool, err error) {
	n, err := g.supervisor.Current()
	if err == nil {
		err = g.unready()
	}
	if err != nil {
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

// The names of etcd's checks. Only this one can fail, because the others are about a member's own copy, which a gateway does not have.
const linearizableRead = "linearizable_read"

var checks = map[string][]string{
	"/livez":  {"serializable_read"},
	"/readyz": {"data_corruption", linearizableRead, "non_learner", "serializable_read"},
}

// addHealthRoutes accepts any method, because HAProxy checks with OPTIONS by default.
func (g *gateway) addHealthRoutes(routes *http.ServeMux) {
	routes.HandleFunc("/health", g.serveHealth)
	routes.HandleFunc("OPTIONS /{$}", g.serveHealth)
	for path, names := range checks {
		routes.HandleFunc(path, g.serveChecks(names...))
		for _, name := range names {
			routes.HandleFunc(path+"/"+name, g.serveChecks(name))
		}
	}
}

func (g *gateway) serveChecks(names ...string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var report strings.Builder
		for _, name := range names {
			if slices.Contains(r.URL.Query()["exclude"], name) {
				continue
			}
			if name == linearizableRead {
				if _, err := g.probe(r.Context()); err != nil {
					http.Error(w, err.Error(), http.StatusServiceUnavailable)
					return
				}
			}
			if r.URL.Query().Has("verbose") {
				fmt.Fprintf(&report, "[+]%s ok\n", name)
			}
		}
		http.Error(w, report.String()+"ok", http.StatusOK)
	}
}

// healthReport has etcd's form, with a boolean as a string.
type healthReport struct {
	Health string `json:"health"`
	Reason string `json:"reason"`
}

func (g *gateway) serveHealth(w http.ResponseWriter, r *http.Request) {
	// This is a liveness probe, and a restart would not help a gateway whose cluster is down.
	if r.URL.Query().Get("serializable") == "true" && g.unready() != nil {
		writeJSON(w, http.StatusOK, healthReport{Health: "true"})
		return
	}
	switch isFull, err := g.probe(r.Context()); {
	case err != nil:
		writeJSON(w, http.StatusServiceUnavailable, healthReport{"false", err.Error()})
	case isFull && !slices.Contains(r.URL.Query()["exclude"], "NOSPACE"):
		writeJSON(w, http.StatusServiceUnavailable, healthReport{"false", "ALARM NOSPACE"})
	default:
		writeJSON(w, http.StatusOK, healthReport{Health: "true"})
	}
}
