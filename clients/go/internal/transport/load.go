package transport

const (
	// followersReadFrom is the first cluster version in which followers serve reads. Before, they would only forward them.
	followersReadFrom = 4

	// A read goes to a follower if the leader has more than maxLead calls more in flight. With fewer, it is faster on the
	// leader, which never has to catch up, and where it shares its messages with the others.
	maxLead = 16
)

// idlest returns the node that should serve a linearizable read: the leader, unless another replica is much less busy.
func idlest(leader *node, replicas []*node) *node {
	chosen, limit := leader, leader.load.Load()-maxLead
	for _, n := range replicas {
		if load := n.load.Load(); load < limit && n.isHealthy.Load() {
			chosen, limit = n, load
		}
	}
	return chosen
}
