// Package transport brings calls to the nodes of one cluster, as docs/reference/client-protocol.md specifies.
//
// A [Pool] has the nodes. A call (call.go) tries one after another until its deadline, starting with the leader from the
// routing table (routes.go), and skips those that don't respond (health.go). Whether a write may be sent again is
// decided in progress.go alone.
package transport

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/address"
	"github.com/rushkv/rushkv/clients/go/internal/trust"
)

// maxMembers is the maximum number of nodes in a cluster.
const maxMembers = 256

// Config contains the settings of a pool.
type Config struct {
	// Addresses have the form host:port or unix:/path. There is at least one.
	Addresses []string
	// Authorities is nil for connections without TLS.
	Authorities *trust.Authorities
	Credential  *Credential
	// Timeout limits the calls whose context has no deadline.
	Timeout time.Duration
	// Logger is nil for the default one.
	Logger *slog.Logger
}

// Pool contains the configured nodes of a client, and those that it has learned from the cluster.
type Pool struct {
	config Config
	// learnsNodes is false if the client uses a Unix socket. It may have no right to connect to other nodes then.
	learnsNodes bool

	// ctx ends when the pool is closed.
	ctx    context.Context
	cancel context.CancelFunc

	// mu orders the changes to nodes, and the start of tasks, with Close.
	mu    sync.Mutex
	tasks sync.WaitGroup
	// nodes is replaced, and never modified. The first discovery fills it.
	nodes atomic.Pointer[[]*node]

	// preferred is the position of the node for calls without a known leader.
	preferred atomic.Uint64
	fallbacks atomic.Uint64

	// cluster is nil until the first discovery has succeeded.
	cluster   atomic.Pointer[cluster]
	discovery discovery
	// newerTopology receives the hints that show the routing table to be outdated.
	newerTopology chan hint

	retryLog retryLog
}

// NewPool returns a pool that connects with its first call.
func NewPool(config Config) *Pool {
	p := &Pool{
		config:        config,
		learnsNodes:   !slices.ContainsFunc(config.Addresses, address.IsSocket),
		newerTopology: make(chan hint, 1),
	}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	p.nodes.Store(&[]*node{})
	return p
}

// Context returns a context that ends when the pool is closed.
func (p *Pool) Context() context.Context {
	return p.ctx
}

// Go runs a task that Close waits for, so the task must end with [Pool.Context]. It returns false, without running the
// task, if the pool is closed.
func (p *Pool) Go(task func()) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ctx.Err() != nil {
		return false
	}
	p.tasks.Go(task)
	return true
}

// Close ends all calls, connections and tasks.
func (p *Pool) Close() {
	p.mu.Lock()
	p.cancel()
	p.mu.Unlock()
	for _, n := range p.all() {
		n.close()
	}
	p.tasks.Wait()
}

// HasCluster reports whether a discovery has ever succeeded.
func (p *Pool) HasCluster() bool {
	return p.cluster.Load() != nil
}

// Size returns the number of known nodes.
func (p *Pool) Size() int {
	return len(p.all())
}

func (p *Pool) all() []*node {
	return *p.nodes.Load()
}

// change replaces the nodes, and closes those that are left out. edit receives a copy.
func (p *Pool) change(edit func([]*node) []*node) {
	p.mu.Lock()
	before := p.all()
	after := before
	if p.ctx.Err() == nil {
		after = edit(slices.Clone(before))
		p.nodes.Store(&after)
	}
	p.mu.Unlock()
	for _, n := range before {
		if !slices.Contains(after, n) {
			n.close()
		}
	}
}

// learn returns the node at an address that the cluster has reported, or nil if the client can't use it.
func (p *Pool) learn(reported string) *node {
	if known := find(p.all(), reported); known != nil {
		return known
	}
	name, ok := address.Normalize(reported)
	if !ok || !p.learnsNodes {
		return nil
	}
	p.change(func(nodes []*node) []*node {
		if find(nodes, name) != nil || len(nodes) >= 2*maxMembers {
			return nodes
		}
		return append(nodes, newNode(p, endpoint{address: name, authority: name}, true))
	})
	return find(p.all(), name)
}

func find(nodes []*node, address string) *node {
	for _, n := range nodes {
		if n.address == address {
			return n
		}
	}
	return nil
}

// pick returns a healthy node that is not in tried, or nil.
func (p *Pool) pick(tried []*node) *node {
	nodes := p.all()
	first := p.preferred.Load()
	for offset := range uint64(len(nodes)) {
		n := nodes[(first+offset)%uint64(len(nodes))]
		if !slices.Contains(tried, n) && n.shouldTry() {
			return n
		}
	}
	return nil
}

// avoid makes pick start after a node that has failed.
func (p *Pool) avoid(failed *node) {
	if at := slices.Index(p.all(), failed); at >= 0 {
		p.preferred.Store(uint64(at) + 1)
	}
}

// fallback returns the node to try if none is healthy. It is a configured one, because the client may have no route to
// the others. After the first discovery, there always is one.
func (p *Pool) fallback() *node {
	configured := slices.DeleteFunc(slices.Clone(p.all()), func(n *node) bool { return n.isLearned })
	return configured[p.fallbacks.Add(1)%uint64(len(configured))]
}
