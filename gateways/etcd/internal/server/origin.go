package server

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"strconv"

	"github.com/soheilhy/cmux"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
)

// origin is what a connection says about its client, as bits. The zero value grants nothing.
type origin uint8

const (
	// trusted clients need no login.
	trusted origin = 1 << iota
	// onLoopback clients have reached a loopback address.
	onLoopback
	// relayed calls come from the gateway's own JSON routes, which name the real origin in originHeader.
	relayed
)

const originHeader = "rushkv-etcd-origin"

// originOf takes a connection that cmux has matched, so that its handshake is complete.
func (l Listener) originOf(connection net.Conn) (found origin) {
	if address, isTCP := connection.LocalAddr().(*net.TCPAddr); isTCP && address.IP.IsLoopback() {
		found |= onLoopback
	}
	if matched, isMatched := connection.(*cmux.MuxConn); isMatched {
		connection = matched.Conn
	}
	secured, isTLS := connection.(*tls.Conn)
	if !l.NeedsLogin || isTLS && len(secured.ConnectionState().VerifiedChains) > 0 {
		found |= trusted
	}
	return found
}

// originOfCall ignores the header, unless the gateway itself has sent it. That appends it after those of the client.
func originOfCall(ctx context.Context) origin {
	found := clientOf(ctx).origin
	if found != relayed {
		return found
	}
	named := metadata.ValueFromIncomingContext(ctx, originHeader)
	if len(named) == 0 {
		return 0
	}
	bits, _ := strconv.ParseUint(named[len(named)-1], 10, 8)
	return origin(bits)
}

type originKey struct{}

// relayOrigin returns the metadata for a request whose connection has an originKey.
func relayOrigin(_ context.Context, r *http.Request) metadata.MD {
	found, _ := r.Context().Value(originKey{}).(origin)
	return metadata.Pairs(originHeader, strconv.Itoa(int(found)))
}

// clientListener gives each call access to its connection and its origin, through the address of its peer.
type clientListener struct {
	net.Listener
	originOf func(net.Conn) origin
}

type clientConnection struct {
	net.Conn
	origin origin
}

type clientAddress struct {
	net.Addr
	clientConnection clientConnection
}

func (l clientListener) Accept() (net.Conn, error) {
	connection, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return clientConnection{connection, l.originOf(connection)}, nil
}

func (c clientConnection) RemoteAddr() net.Addr {
	return clientAddress{c.Conn.RemoteAddr(), c}
}

// clientOf relies on gRPC serving only the connections of a clientListener.
func clientOf(ctx context.Context) clientConnection {
	client, _ := peer.FromContext(ctx)
	return client.Addr.(clientAddress).clientConnection
}
