package transport

import (
	"context"
	"slices"
	"time"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

const (
	// topologyTimeout limits the wait for the first message of a stream.
	topologyTimeout = 3 * time.Second
	// forever is the timeout of a stream. Without one, a node would end it much sooner.
	forever = 365 * 24 * time.Hour

	// The first and the longest pause between two streams. For each stream, a node has to contact all others.
	firstTopologyPause = time.Second
	maxTopologyPause   = 8 * time.Second
)

// followTopology keeps the nodes and the routing table current, even while the client makes no calls. It retries after
// all errors, which no call needs to see, because calls work without a table.
func (p *Pool) followTopology() {
	pauses := NewBackoff(firstTopologyPause, maxTopologyPause)
	failures := p.NewFailureLog("following the topology")
	var source, previous *node
	for {
		if source == nil {
			source = p.pick([]*node{previous})
		}
		if source == nil {
			source = p.pick(nil)
		}
		if source == nil {
			// The client may only know addresses that no longer exist.
			p.discover()
			source = p.fallback()
		}
		better, hasWorked := p.followAt(source, failures)
		if hasWorked {
			pauses.Reset()
		}
		previous, source = source, better
		if !Sleep(p.ctx, pauses.NextBackOff()) {
			return
		}
	}
}

// followAt reads the stream of one node until it breaks, or until another node turns out to know a newer topology.
func (p *Pool) followAt(source *node, failures *FailureLog) (better *node, hasWorked bool) {
	own := p.cluster.Load()
	ctx, cancel := context.WithTimeout(p.ctx, forever)
	defer cancel()
	now := time.Now()
	a := attempt{node: source, cluster: own, started: now, deadline: now.Add(topologyTimeout), patience: maxSilence}
	stream, err := a.open(ctx, v1.Cluster_WatchTopology_FullMethodName, &v1.WatchTopologyRequest{})
	failures.Record(err)
	if err != nil {
		return nil, false
	}
	defer stream.Close()
	if !p.receiveTopology(stream, own, topologyTimeout) {
		return nil, false
	}

	p.Go(func() {
		defer cancel()
		for p.receiveTopology(stream, own, forever) {
		}
	})
	for {
		select {
		case newer := <-p.newerTopology:
			// Usually, the stream reports the same change a moment later. If not, its node may be cut off.
			if Sleep(ctx, firstTopologyPause) && own.epoch.Load() < newer.epoch {
				return newer.from, true
			}
		case <-own.isLeft:
			return nil, true
		case <-ctx.Done():
			return nil, true
		}
	}
}

func (p *Pool) receiveTopology(stream *Stream, own *cluster, timeout time.Duration) bool {
	var topology v1.Topology
	if ok, _ := stream.Receive(&topology, timeout); !ok || topology.ClusterId != own.id || p.cluster.Load() != own {
		return false
	}
	if topology.Epoch < own.epoch.Load() {
		return true
	}

	members := map[string]*node{}
	for _, member := range topology.Nodes {
		// A node that leads nothing now may be the only one that is left later.
		if n := p.learn(member.Address); n != nil {
			members[member.Name] = n
			n.shouldTry()
		}
	}
	p.change(func(nodes []*node) []*node {
		return slices.DeleteFunc(nodes, func(n *node) bool {
			isMember := func(member *v1.Node) bool { return members[member.Name] == n }
			return n.isLearned && !slices.ContainsFunc(topology.Nodes, isMember)
		})
	})

	partitions := make([]*partition, len(topology.Partitions))
	for at, reported := range topology.Partitions {
		partitions[at] = &partition{firstHash: reported.FirstHash, lastHash: reported.LastHash}
		partitions[at].leader.Store(members[reported.Leader])
		partitions[at].revision.Store(reported.Revision)
		for _, replica := range reported.Replicas {
			// A learner is usually still being filled.
			serves := topology.ClusterVersion >= followersReadFrom && replica.Role != v1.ReplicaRole_REPLICA_ROLE_LEARNER
			if n := members[replica.Node]; n != nil && serves {
				partitions[at].readers = append(partitions[at].readers, n)
			}
		}
	}
	own.replace(topology.Epoch, partitions)
	own.version.Store(topology.ClusterVersion)
	return true
}
