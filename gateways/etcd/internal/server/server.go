// Package server offers a namespace with etcd's protocols: gRPC, and JSON under /v3/.
package server

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/soheilhy/cmux"
	"golang.org/x/net/netutil"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/login"
	"github.com/rushkv/rushkv/gateways/etcd/internal/namespace"
)

const (
	maxConnections = 10_000
	// handshakeTimeout limits the time until a connection has sent its first request.
	handshakeTimeout = 10 * time.Second
	// drainTimeout is how long calls can finish after a stop.
	drainTimeout = 5 * time.Second
)

// Config contains the settings of a server.
type Config struct {
	Clients []Listener
	// Metrics have only /metrics and the health checks.
	Metrics []Listener
	// AdvertisedHosts are further names under which HTTP can reach a loopback socket, as through a proxy.
	AdvertisedHosts []string
	Logins          *login.Logins

	ClusterID, MemberID uint64
	QuotaBytes          int64
	ProgressInterval    time.Duration
	Budget              budget.Budget
}

// Listener is a socket with its rules.
type Listener struct {
	net.Listener
	// TLS is nil for plain connections.
	TLS *tls.Config
	// IsLoopback restricts the names under which HTTP can reach the socket.
	IsLoopback bool
	// NeedsLogin is set if a client without a certificate has to log in.
	NeedsLogin bool
}

// gateway is what all services share.
type gateway struct {
	config     Config
	supervisor *namespace.Supervisor
	metrics    *Metrics
	// stopping ends the streams, for which a stop would otherwise wait.
	stopping context.Context
	// These have a token for each stream of watchers, for each call that needs no login, and for each other call.
	watches, publicCalls, calls chan struct{}
	codec                       codec
}

// Serve returns nil after the context has ended, or the error of a socket. The supervisor has to run until then.
func Serve(until context.Context, config Config, supervisor *namespace.Supervisor, metrics *Metrics) error {
	ctx, stop := context.WithCancelCause(until)
	defer stop(nil)
	g := &gateway{
		config:      config,
		supervisor:  supervisor,
		metrics:     metrics,
		stopping:    ctx,
		calls:       make(chan struct{}, maxCalls),
		publicCalls: make(chan struct{}, maxCalls),
		watches:     make(chan struct{}, maxCalls),
		codec:       newCodec(),
	}
	metrics.describe(g)

	// etcd's services for locks, elections and JSON are clients of the others. A call for a lock has been authorized already.
	forLocks, locks, err := connectInProcess(trusted)
	if err != nil {
		return err
	}
	defer locks.Close()
	forJSON, relay, err := connectInProcess(relayed)
	if err != nil {
		return err
	}
	defer relay.Close()
	rpc := g.newGRPCServer(locks)
	routes, err := g.newClientRoutes(ctx, relay)
	if err != nil {
		return err
	}

	run := func(serve func(net.Listener) error, listener net.Listener) {
		go func() { stop(fmt.Errorf("can't serve %s: %w", listener.Addr(), serve(listener))) }()
	}
	run(rpc.Serve, forLocks)
	run(rpc.Serve, forJSON)
	var webServers []*http.Server
	for _, listener := range config.Clients {
		// Only gRPC uses HTTP/2, which a browser can't start without the consent of TLS.
		protocols := cmux.New(listener.secured())
		protocols.SetReadTimeout(handshakeTimeout)
		run(rpc.Serve, clientListener{protocols.Match(reportHandshake, cmux.HTTP2()), listener.originOf})
		web := g.newWebServer(routes, listener)
		run(web.Serve, protocols.Match(cmux.Any()))
		run(func(net.Listener) error { return protocols.Serve() }, listener)
		webServers = append(webServers, web)
	}
	for _, listener := range config.Metrics {
		web := g.newWebServer(g.newMetricsRoutes(), listener)
		run(web.Serve, listener.secured())
		webServers = append(webServers, web)
	}

	<-ctx.Done()
	drain(rpc, webServers)
	if until.Err() != nil {
		return nil
	}
	return context.Cause(ctx)
}

func connectInProcess(from origin) (net.Listener, *grpc.ClientConn, error) {
	listener := bufconn.Listen(256 << 10)
	connection, err := grpc.NewClient("passthrough:///self",
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<31-1)),
	)
	return clientListener{listener, func(net.Conn) origin { return from }}, connection, err
}

func (l Listener) secured() net.Listener {
	limited := netutil.LimitListener(l.Listener, maxConnections)
	if l.TLS == nil {
		return limited
	}
	config := l.TLS.Clone()
	// Clients of gRPC only offer the second.
	config.NextProtos = []string{"http/1.1", "h2"}
	return tls.NewListener(limited, config)
}

// handshakeReports keeps a scanner from filling the log.
var handshakeReports = rate.Sometimes{Interval: 10 * time.Second}

// reportHandshake matches no protocol. It logs why TLS has failed, which the client is often not told.
func reportHandshake(connection io.Reader) bool {
	if _, err := connection.Read(make([]byte, 1)); err != nil && strings.Contains(err.Error(), "tls:") {
		handshakeReports.Do(func() { slog.Warn("refused a connection", "error", err) })
	}
	return false
}

// drain lets the running calls finish. The process ends the others.
func drain(rpc *grpc.Server, webServers []*http.Server) {
	ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
	defer cancel()
	go func() {
		defer cancel()
		for _, web := range webServers {
			// This only fails at the timeout, or because the socket is shared.
			_ = web.Shutdown(ctx)
		}
		rpc.GracefulStop()
	}()
	<-ctx.Done()
}
