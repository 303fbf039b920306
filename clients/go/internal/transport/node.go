package transport

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

const (
	// maxLongStreams limits the scans and watches on a connection. A node allows 1024 streams, which calls need too.
	maxLongStreams = 256

	// retirement is how long a connection stays open after it was replaced. No call lasts longer.
	retirement = time.Minute
)

// node is an endpoint with its connections and its health.
type node struct {
	endpoint
	pool *Pool
	// isLearned says whether the cluster has reported the address. Otherwise, it is configured.
	isLearned bool
	pipelines pipelines
	health
	// load is the number of calls for keys in flight. A node that is slow collects more.
	load atomic.Int32

	mu       sync.Mutex
	isClosed bool
	// Calls use the first connection. The others are only for scans and watches.
	connections []*connection
	// retired contains the connections before the last reconnect, until they are closed.
	retired []*connection
}

type connection struct {
	*grpc.ClientConn
	longStreams atomic.Int32
}

func newNode(pool *Pool, at endpoint, isLearned bool) *node {
	return &node{endpoint: at, pool: pool, isLearned: isLearned, health: health{created: time.Now(), isNeeded: make(chan struct{}, 1)}}
}

// connection returns the connection for a call. For a long stream, it returns one with room, and counts the stream.
func (n *node) connection(forLongStream bool) (*connection, *Error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.isClosed {
		return nil, &Error{Reason: Unavailable, Message: n.address + ": the connection is closed"}
	}
	for at := 0; ; at++ {
		if at == len(n.connections) {
			opened, err := connect(n.endpoint, n.pool.config.Authorities)
			if err != nil {
				return nil, &Error{Reason: Unavailable, Message: n.address + ": " + err.Error()}
			}
			n.connections = append(n.connections, &connection{ClientConn: opened})
		}
		c := n.connections[at]
		if !forLongStream {
			return c, nil
		}
		if c.longStreams.Load() < maxLongStreams {
			c.longStreams.Add(1)
			return c, nil
		}
	}
}

func (n *node) close() {
	n.mu.Lock()
	n.isClosed = true
	n.isHealthy.Store(false)
	n.endChecks()
	connections := slices.Concat(n.connections, n.retired)
	n.mu.Unlock()
	closeAll(connections)
}

// reconnect makes further calls use new connections, because the present ones are silent. A firewall may have dropped them,
// and keepalive pings would notice that too late to renew a lock. The old ones may just be slow, so their calls continue.
func (n *node) reconnect() {
	n.mu.Lock()
	retired := n.connections
	if n.retired != nil || retired == nil {
		n.mu.Unlock()
		return
	}
	n.retired, n.connections = retired, nil
	n.mu.Unlock()

	n.pipelines.abandon()
	n.pool.Go(func() {
		Sleep(n.pool.ctx, retirement)
		closeAll(retired)
		n.mu.Lock()
		defer n.mu.Unlock()
		n.retired = nil
	})
}

func closeAll(connections []*connection) {
	for _, c := range connections {
		// This only fails if the connection is closed already.
		_ = c.Close()
	}
}

// withMetadata adds the token, and the id of the cluster unless that is nil. It drops the application's own metadata,
// which is meant for other servers.
func (n *node) withMetadata(ctx context.Context, to *cluster) context.Context {
	pairs := metadata.MD{}
	n.pool.config.Credential.addTo(pairs)
	if to != nil {
		pairs.Set("rushkv-cluster-id", to.id)
	}
	return metadata.NewOutgoingContext(ctx, pairs)
}

// invoke makes a call on a stream of its own.
func (n *node) invoke(ctx context.Context, to *cluster, method string, request, response proto.Message) (hint, *Error) {
	c, failure := n.connection(false)
	if failure != nil {
		return hint{}, failure
	}
	var header, trailer metadata.MD
	ctx, wasSent := trackSending(n.withMetadata(ctx, to))
	if err := c.Invoke(ctx, method, request, response, grpc.Header(&header), grpc.Trailer(&trailer)); err != nil {
		return hintOfMetadata(n, metadata.Join(header, trailer)), errorOfStatus(n, err, wasSent.Load())
	}
	return hintOfMetadata(n, header), nil
}

// identify asks the node for the id of its cluster.
func (n *node) identify(ctx context.Context) (*v1.IdentifyResponse, *Error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	var response v1.IdentifyResponse
	_, err := n.invoke(ctx, nil, v1.Cluster_Identify_FullMethodName, &v1.IdentifyRequest{}, &response)
	if err == nil || err.isResponse {
		n.noteResponse()
	}
	if err != nil {
		return nil, err.withoutEffect()
	}
	n.pool.config.Credential.noteUser(response.User)
	if response.ClusterId == "" {
		return nil, &Error{Reason: Unavailable, Message: n.address + ": the node has no cluster yet", isResponse: true}
	}
	return &response, nil
}
