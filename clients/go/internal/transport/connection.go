package transport

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/stats"

	"github.com/rushkv/rushkv/clients/go/internal/address"
	"github.com/rushkv/rushkv/clients/go/internal/trust"
)

const (
	connectTimeout = 3 * time.Second

	// A node can send a whole batch before it has to wait for a window update. Unread streams don't use up the window
	// of the connection, because gRPC opens it again as soon as data arrives.
	streamWindowBytes     = 4 << 20
	connectionWindowBytes = 64 << 20
)

// endpoint says where to connect to.
type endpoint struct {
	// address is host:port or unix:/path.
	address string
	// authority is the host:port that the certificate must match. It differs from address if a name has several.
	authority string
}

// connect returns a connection that opens with its first call.
func connect(to endpoint, authorities *trust.Authorities) (*grpc.ClientConn, error) {
	network, target, authority := "tcp", to.address, to.authority
	security := insecure.NewCredentials()
	if address.IsSocket(to.address) {
		network, target, authority = "unix", strings.TrimPrefix(to.address, "unix:"), "localhost"
	} else {
		host, port, err := net.SplitHostPort(authority)
		if err != nil {
			return nil, err
		}
		// Neither certificates nor other machines know the zone of a link-local address.
		host, _, _ = strings.Cut(host, "%")
		authority = net.JoinHostPort(host, port)
		if authorities != nil {
			security = credentials.NewTLS(authorities.Config(host))
		}
	}
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, target)
	}
	// gRPC's own pauses grow to two minutes, for which a node that has returned would stay unused.
	pauses := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.3, MaxDelay: time.Second}
	return grpc.NewClient("passthrough:///node",
		grpc.WithContextDialer(dial),
		grpc.WithAuthority(authority),
		grpc.WithTransportCredentials(security),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: connectTimeout}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithStaticStreamWindowSize(streamWindowBytes),
		grpc.WithStaticConnWindowSize(connectionWindowBytes),
		grpc.WithDisableRetry(),
		grpc.WithStatsHandler(sendTracker{}),
		grpc.WithUserAgent("rushkv-go"),
	)
}

// sendTracker finds out whether a node may have read a request, which the errors of gRPC don't show.
type sendTracker struct{}

type wasSentKey struct{}

// trackSending returns the context for a call, and a flag that is valid once the call has returned.
func trackSending(ctx context.Context) (context.Context, *atomic.Bool) {
	wasSent := new(atomic.Bool)
	return context.WithValue(ctx, wasSentKey{}, wasSent), wasSent
}

func (sendTracker) HandleRPC(ctx context.Context, event stats.RPCStats) {
	var isSent bool
	switch event := event.(type) {
	case *stats.OutHeader:
		// The stream exists. This is reported before the message is handed to it.
		isSent = true
	case *stats.Begin:
		// gRPC retries transparently only if HTTP/2 guarantees that the server has not processed the stream.
		if !event.IsTransparentRetryAttempt {
			return
		}
	default:
		return
	}
	if wasSent, ok := ctx.Value(wasSentKey{}).(*atomic.Bool); ok {
		wasSent.Store(isSent)
	}
}

func (sendTracker) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

func (sendTracker) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

func (sendTracker) HandleConn(context.Context, stats.ConnStats) {}
