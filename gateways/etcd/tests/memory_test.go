package tests

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

// boundMiB allows for the budgets, and for as much garbage. Without the budgets, each of these tests exceeds it.
const boundMiB = 1600

// startWithLargeValues returns a site whose keys k... have 20 MiB.
func startWithLargeValues(t *testing.T) *site {
	s := start(t)
	for number := range 20 {
		s.put(fmt.Sprint("k", number), strings.Repeat("v", 1<<20))
	}
	return s
}

func TestResponsesThatNobodyReadsAreBounded(t *testing.T) {
	s := startWithLargeValues(t)
	connection := s.gateway.Client(grpc.WithStaticStreamWindowSize(64 << 10)).ActiveConnection()
	ctx, cancel := context.WithCancel(s.ctx)
	for range 120 {
		stream := rig.Must(connection.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, pb.KV_Range_FullMethodName))
		require.NoError(t, stream.SendMsg(&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}))
		require.NoError(t, stream.CloseSend())
		// Small calls still work, and this one takes longer than the evaluation.
		s.put("other", "")
	}
	require.Less(t, s.peakMiB(), boundMiB)

	cancel()
	rig.Await(t, "the memory is free again", func() bool { return errOf(s.etcd.Get(s.ctx, "k", clientv3.WithPrefix())) == nil })
}

func TestResponsesInJSONThatNobodyReadsAreBounded(t *testing.T) {
	s := startWithLargeValues(t)
	const body = `{"key": "aw==", "range_end": "bA=="}`
	for range 60 {
		connection := rig.Must(net.Dial("tcp", s.gateway.Address))
		defer connection.Close()
		rig.Must(fmt.Fprintf(connection, "POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", len(body), body))
		rig.Must(connection.Read(make([]byte, 1)))
	}
	require.Less(t, s.peakMiB(), boundMiB)
}

func TestRequestsThatGrowWhenTheyAreDecodedAreBounded(t *testing.T) {
	s := start(t)
	request := &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{{}}, 1_000_000)}
	var group sync.WaitGroup
	for range 20 {
		group.Go(func() {
			if _, err := pb.NewKVClient(s.etcd.ActiveConnection()).Txn(s.ctx, request); err == nil {
				t.Error("the transaction was accepted")
			}
		})
	}
	group.Wait()
	require.Less(t, s.peakMiB(), boundMiB)
}
