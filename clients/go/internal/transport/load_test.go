package transport

import (
	"strconv"
	"testing"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

func TestWideReadsAreSpreadOverAllPartitions(t *testing.T) {
	var quarters [4]int
	for read := range 400 {
		txn := &v1.TxnRequest{}
		for key := range 10 {
			get := &v1.GetRequest{Key: []byte(strconv.Itoa(10*read + key))}
			txn.Then = append(txn.Then, &v1.TxnOperation{Operation: &v1.TxnOperation_Get{Get: get}})
		}
		highest := hashOf(&v1.PipelineRequest{Call: &v1.PipelineRequest_Txn{Txn: txn}})
		quarters[placeOfRead(txn, highest)>>62]++
	}
	for _, count := range quarters {
		if count < 70 {
			t.Fatalf("the quarters of the hashes get %v reads", quarters)
		}
	}
}

func TestAReadLeavesItsLeaderOnlyIfThatIsBusy(t *testing.T) {
	const down = -1
	for loads, expected := range map[[3]int32]int{
		{0, 0, 0}: 0, {16, 0, 0}: 0, {17, 2, 1}: 2, {50, 67, 80}: 1, {50, 68, 80}: 0, {50, down, 60}: 2,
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
