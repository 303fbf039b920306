package transport

import "testing"

func TestAReadLeavesItsLeaderOnlyForANodeThatIsMuchLessBusy(t *testing.T) {
	const down = -1
	for loads, expected := range map[[3]int32]int{
		{0, 0, 0}: 0, {16, 0, 0}: 0, {17, 1, 0}: 2, {90, 73, 80}: 1, {90, 74, 80}: 0, {90, down, 70}: 2,
	} {
		nodes := []*node{{}, {}, {}}
		for at, load := range loads {
			nodes[at].load.Store(load)
			nodes[at].isHealthy.Store(load != down)
		}
		if idlest(nodes[0], nodes) != nodes[expected] {
			t.Errorf("with the loads %v, node %d is not chosen", loads, expected)
		}
	}
}
