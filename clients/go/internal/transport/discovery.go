package transport

import (
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// grace is how long a new client waits for its other nodes after the first one has responded.
	grace = 250 * time.Millisecond
	// discoveryInterval is the minimum time between two discoveries.
	discoveryInterval = 200 * time.Millisecond
)

// discovery decides which cluster a client uses. Its addresses can lead to several: a node may have started on an empty
// disk, or the old members may have returned after a recovery. A client moves only to a cluster that was restored or
// recovered from its own. Any other would report its keys as absent.
type discovery struct {
	mu   sync.Mutex
	last *survey
}

// survey is one run of the discovery. Its fields are valid once done is closed.
type survey struct {
	done    chan struct{}
	err     *Error
	endedAt time.Time
}

// discover starts a survey, or returns a running or recent one.
func (p *Pool) discover() *survey {
	d := &p.discovery
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.last != nil {
		select {
		case <-d.last.done:
			if time.Since(d.last.endedAt) < discoveryInterval {
				return d.last
			}
		default:
			return d.last
		}
	}
	s := &survey{done: make(chan struct{})}
	d.last = s
	// The task outlasts the call that has started it, so that even calls with short deadlines eventually succeed.
	p.Go(func() {
		s.err = p.chooseCluster()
		s.endedAt = time.Now()
		close(s.done)
	})
	return s
}

func (p *Pool) chooseCluster() *Error {
	p.resolve()
	own := p.cluster.Load()
	clusters, failure := p.identifyAll(own)
	if own != nil && clusters[own.id] != nil {
		return nil
	}
	if len(clusters) > 1 {
		return severalClusters(clusters)
	}
	for id, members := range clusters {
		p.adopt(id, members)
		return nil
	}
	return failure
}

// identifyAll returns the nodes that have responded, by the id of their cluster, and the most useful error of the others.
// If the client has a cluster, it leaves out the nodes of those that don't descend from it.
func (p *Pool) identifyAll(own *cluster) (map[string][]*node, *Error) {
	type response struct {
		from *node
		id   string
		err  *Error
		// isEligible says whether the client may use this cluster.
		isEligible bool
	}
	nodes, started := p.all(), time.Now()
	responses := make(chan response, len(nodes))
	for _, n := range nodes {
		p.Go(func() {
			identity, err := n.identify(p.ctx)
			id := identity.GetClusterId()
			if current := p.cluster.Load(); current != nil && current.id == id {
				n.markHealthy()
			}
			isEligible := own == nil || own.id == id || slices.Contains(identity.GetAncestors(), own.id)
			responses <- response{n, id, err, isEligible}
		})
	}

	clusters := map[string][]*node{}
	var failure *Error
	var graceIsOver <-chan time.Time
	for range nodes {
		select {
		case r := <-responses:
			if r.err != nil {
				if failure == nil || r.err.isResponse || failure.isTimeout() {
					failure = r.err
				}
			} else if r.isEligible {
				clusters[r.id] = append(clusters[r.id], r.from)
			}
			// A client waits for all nodes only before it leaves its cluster.
			if own != nil && r.id == own.id {
				return clusters, nil
			}
			if own == nil && graceIsOver == nil && (r.err == nil || r.err.Reason == Unauthenticated) {
				graceIsOver = time.After(max(grace, time.Since(started)))
			}
		case <-graceIsOver:
			return clusters, failure
		case <-p.ctx.Done():
			return nil, nil
		}
	}
	return clusters, failure
}

// adopt makes all further calls go to a cluster, of which these nodes are members.
func (p *Pool) adopt(id string, members []*node) {
	p.change(func(nodes []*node) []*node {
		return slices.DeleteFunc(nodes, func(n *node) bool { return n.isLearned && !slices.Contains(members, n) })
	})
	for _, n := range p.all() {
		if slices.Contains(members, n) {
			n.markHealthy()
		} else {
			n.skip(firstCheckPause)
		}
	}
	if previous := p.cluster.Swap(newCluster(id)); previous != nil {
		close(previous.isLeft)
		p.Logger().Warn("moving to another cluster, which was restored or recovered from the previous one", "cluster_id", id)
	} else if p.learnsNodes {
		p.Go(p.followTopology)
	}
}

func severalClusters(clusters map[string][]*node) *Error {
	var list []string
	for _, id := range slices.Sorted(maps.Keys(clusters)) {
		list = append(list, fmt.Sprintf("cluster %s at %s", id, clusters[id][0].address))
	}
	message := "the addresses belong to different clusters: " + strings.Join(list, ", ") + "; use those of one cluster"
	return &Error{Reason: InvalidArgument, Message: message}
}

// resolve looks up the configured names again, so that each address behind them has a node.
func (p *Pool) resolve() {
	ctx, cancel := context.WithTimeout(p.ctx, connectTimeout)
	defer cancel()
	found := make([][]endpoint, len(p.config.Addresses))
	var lookups sync.WaitGroup
	for at, configured := range p.config.Addresses {
		lookups.Go(func() { found[at] = endpointsOf(ctx, configured) })
	}
	lookups.Wait()

	p.change(func(before []*node) []*node {
		var after []*node
		for _, at := range slices.Concat(found...) {
			n := find(before, at.address)
			if n == nil || n.isLearned {
				n = newNode(p, at, false)
			}
			if find(after, at.address) == nil {
				after = append(after, n)
			}
		}
		for _, n := range before {
			if n.isLearned && find(after, n.address) == nil {
				after = append(after, n)
			}
		}
		return after
	})
}

// endpointsOf returns one endpoint for each address of a name that has several. Otherwise, it returns the name itself,
// which each connection then resolves.
func endpointsOf(ctx context.Context, configured string) []endpoint {
	whole := []endpoint{{address: configured, authority: configured}}
	host, port, err := net.SplitHostPort(configured)
	if err != nil || strings.HasPrefix(port, "/") || host == "localhost" {
		return whole
	}
	ips, err := net.DefaultResolver.LookupHost(ctx, host)
	if err != nil || len(ips) < 2 {
		return whole
	}
	var several []endpoint
	for _, ip := range ips[:min(len(ips), maxMembers)] {
		several = append(several, endpoint{address: net.JoinHostPort(ip, port), authority: configured})
	}
	return several
}
