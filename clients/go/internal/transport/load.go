package transport

import v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"

const (
	// followersReadFrom is the first cluster version in which followers serve reads. Before, they would only forward them.
	followersReadFrom = 4

	// The leader gets all reads while it has at most maxLead calls in flight. They are faster there, because it never has to
	// catch up, and because they share their messages.
	maxLead = 16

	// Each further call counts this many times, because the reads on the followers also wait for a busy leader.
	leaderWeight = 2
)

// idlest returns the node that should serve a linearizable read: the leader, unless it is busy and another replica has room.
func idlest(leader *node, replicas []*node) *node {
	chosen, limit := leader, leaderWeight*(leader.load.Load()-maxLead)
	for _, n := range replicas {
		if load := n.load.Load(); n != leader && load < limit && n.isHealthy.Load() {
			chosen, limit = n, load
		}
	}
	return chosen
}

// placeOfRead returns the hash whose replicas should serve a read. Any node can run a transaction without writes, and the highest of many
// hashes is nearly always in the last partition. A read of two keys stays there, where it needs the fewest messages.
func placeOfRead(txn *v1.TxnRequest, highest uint64) uint64 {
	if len(txn.GetConditions())+len(txn.GetThen())+len(txn.GetOtherwise()) <= 2 {
		return highest
	}
	last := highest
	forEachHash(txn, func(hash uint64) { last = hash })
	return last
}
