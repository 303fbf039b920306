// Package differential sends the same random requests to etcd and to gateways, and compares the responses and the events.
package differential

import (
	"bytes"
	"cmp"
	"context"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/rushkv/rushkv/clients/go/rushkvtest"

	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

var (
	requests = flag.Int("requests", 3000, "the number of requests")
	seed     = flag.Uint64("seed", 1, "the seed of the requests")
)

// roundRequests is the number of random requests for which a set of watchers stays open.
const roundRequests = 100

// callOptions wait for a server that is starting, and accept any response.
var callOptions = []grpc.CallOption{grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(1 << 30)}

type comparison struct {
	*generator
	t    *testing.T
	ctx  context.Context
	etcd *grpc.ClientConn
	// Each request goes to one of these, so that none can rely on its caches.
	gateways []*grpc.ClientConn
	sent     int
	outcomes map[string]int
}

func TestResponsesAndEventsAreThoseOfEtcd(t *testing.T) {
	node := rushkvtest.Start(t)
	c := &comparison{
		generator: &generator{Rand: rand.New(rand.NewPCG(*seed, 0)), revision: 1},
		t:         t,
		etcd:      rig.Etcd(t).Client().ActiveConnection(),
		outcomes:  map[string]int{},
	}
	for range 2 {
		c.gateways = append(c.gateways, rig.Gateway(t, node).Client().ActiveConnection())
	}
	for round := 0; c.sent < *requests; round++ {
		var cancel context.CancelFunc
		c.ctx, cancel = context.WithTimeout(t.Context(), rig.Patience)
		c.round(round)
		cancel()
	}
	t.Logf("%d requests had these outcomes: %v", c.sent, c.outcomes)
}

// round compacts only without watchers, because the events of etcd depend on how fast these are.
func (c *comparison) round(number int) {
	watchers := c.startWatchers()
	for range roundRequests {
		c.randomRequest()
	}
	if number%20 == 5 {
		c.largeDeletion(number%40 == 5)
	}
	watchers.compare()
	if c.oneIn(2) {
		revision := c.someRevision()
		if c.call(pb.KV_Compact_FullMethodName, &pb.CompactionRequest{Revision: revision, Physical: true}, &pb.CompactionResponse{}) {
			c.compacted = revision
		}
	}
}

func (c *comparison) randomRequest() {
	switch kind := c.IntN(100); {
	case kind < 30:
		c.call(pb.KV_Put_FullMethodName, c.put(), &pb.PutResponse{})
	case kind < 50:
		c.call(pb.KV_Range_FullMethodName, c.rangeRequest(), &pb.RangeResponse{})
	case kind < 55:
		c.rangeStream()
	case kind < 57:
		c.pages()
	case kind < 62:
		c.call(pb.KV_DeleteRange_FullMethodName, c.deleteRange(), &pb.DeleteRangeResponse{})
	case kind < 87:
		c.call(pb.KV_Txn_FullMethodName, c.txn(0), &pb.TxnResponse{})
	default:
		c.leaseRequest()
	}
}

func (c *comparison) leaseRequest() {
	switch lease := c.lease(); c.IntN(10) {
	case 0, 1, 2, 3:
		grant := &pb.LeaseGrantRequest{ID: lease, TTL: pick[int64](c.generator, 100_000, 100_000, 9e9, 9e9+1, -1, 0, 1, 3)}
		// No lease may run out during the test.
		if c.call(pb.Lease_LeaseGrant_FullMethodName, grant, &pb.LeaseGrantResponse{}) && grant.TTL < 100 {
			c.call(pb.Lease_LeaseRevoke_FullMethodName, &pb.LeaseRevokeRequest{ID: lease}, &pb.LeaseRevokeResponse{})
		}
	case 4:
		c.call(pb.Lease_LeaseRevoke_FullMethodName, &pb.LeaseRevokeRequest{ID: lease}, &pb.LeaseRevokeResponse{})
	case 5, 6, 7:
		request := &pb.LeaseTimeToLiveRequest{ID: lease, Keys: !c.oneIn(4)}
		c.call(pb.Lease_LeaseTimeToLive_FullMethodName, request, &pb.LeaseTimeToLiveResponse{})
	case 8:
		c.call(pb.Lease_LeaseLeases_FullMethodName, &pb.LeaseLeasesRequest{}, &pb.LeaseLeasesResponse{})
	default:
		request := &pb.LeaseKeepAliveRequest{ID: lease}
		c.both(request, func(server *grpc.ClientConn) (proto.Message, error) {
			stream := rig.Must(pb.NewLeaseClient(server).LeaseKeepAlive(c.ctx, callOptions...))
			require.NoError(c.t, stream.Send(request))
			return stream.Recv()
		})
	}
}

// largeDeletion takes several steps in the gateway.
func (c *comparison) largeDeletion(isOfLease bool) {
	const lease = 77
	c.call(pb.Lease_LeaseGrant_FullMethodName, &pb.LeaseGrantRequest{ID: lease, TTL: 100_000}, &pb.LeaseGrantResponse{})
	// The counts are around multiples of a step, and of a page.
	count := pick(c.generator, 250, 251, 500, 1000, 1100)
	for first := 0; first < count; first += 100 {
		txn := &pb.TxnRequest{}
		for number := first; number < min(first+100, count); number++ {
			put := &pb.PutRequest{Key: fmt.Append(nil, "many/", number), Value: c.value(), Lease: lease}
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		c.call(pb.KV_Txn_FullMethodName, txn, &pb.TxnResponse{})
	}
	before := c.revision
	if !isOfLease {
		deletion := &pb.DeleteRangeRequest{Key: []byte("many/"), RangeEnd: []byte("many0"), PrevKv: c.oneIn(2)}
		c.call(pb.KV_DeleteRange_FullMethodName, deletion, &pb.DeleteRangeResponse{})
	}
	c.call(pb.Lease_LeaseRevoke_FullMethodName, &pb.LeaseRevokeRequest{ID: lease}, &pb.LeaseRevokeResponse{})
	c.call(pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Revision: before}, &pb.RangeResponse{})
}

// pages lists keys as Kubernetes does, for which a gateway remembers counts.
func (c *comparison) pages() {
	request := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: 3, Revision: c.someRevision()}
	for page := new(pb.RangeResponse); c.call(pb.KV_Range_FullMethodName, request, page) && page.More; {
		request.Key = append(page.Kvs[len(page.Kvs)-1].Key, 0)
		request.Limit++
	}
}

func (c *comparison) rangeStream() {
	request := c.rangeRequest()
	if request.SortOrder == pb.RangeRequest_NONE {
		// etcd would sort each message on its own.
		request.SortTarget = pb.RangeRequest_KEY
	}
	c.both(request, func(server *grpc.ClientConn) (proto.Message, error) {
		stream := rig.Must(pb.NewKVClient(server).RangeStream(c.ctx, request, callOptions...))
		whole := &pb.RangeResponse{}
		for {
			message, err := stream.Recv()
			if err == io.EOF {
				return whole, nil
			} else if err != nil {
				return nil, err
			}
			proto.Merge(whole, message.RangeResponse)
		}
	})
}

// call reports whether the request has succeeded. The response is that of etcd.
func (c *comparison) call(method string, request, response proto.Message) bool {
	want, ok := c.both(request, func(server *grpc.ClientConn) (proto.Message, error) {
		received := response.ProtoReflect().New().Interface()
		return received, server.Invoke(c.ctx, method, request, received, callOptions...)
	})
	if ok {
		proto.Reset(response)
		proto.Merge(response, want)
	}
	return ok
}

func (c *comparison) both(request proto.Message, send func(*grpc.ClientConn) (proto.Message, error)) (proto.Message, bool) {
	c.sent++
	want, wantErr := send(c.etcd)
	got, gotErr := send(pick(c.generator, c.gateways...))
	if !proto.Equal(status.Convert(wantErr).Proto(), status.Convert(gotErr).Proto()) {
		c.t.Fatalf("request %d: %T %.3000s\netcd:    %v\ngateway: %v", c.sent, request, fmt.Sprint(request), wantErr, gotErr)
	}
	c.outcomes[cmp.Or(status.Convert(wantErr).Message(), "ok")]++
	if wantErr != nil {
		return nil, false
	}
	c.requireSame(request, want, got)
	c.revision = want.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader().Revision
	return want, true
}

func (c *comparison) requireSame(request, want, got proto.Message) {
	normalize(want.ProtoReflect())
	normalize(got.ProtoReflect())
	if !proto.Equal(want, got) {
		c.t.Fatalf("request %d: %T %.3000s\netcd:    %.3000s\ngateway: %.3000s", c.sent, request, fmt.Sprint(request), fmt.Sprint(want), fmt.Sprint(got))
	}
}

// normalize removes what may differ. Of an id or a term, only its presence is compared.
func normalize(message protoreflect.Message) {
	switch known := message.Interface().(type) {
	case *pb.ResponseHeader:
		for _, id := range []*uint64{&known.ClusterId, &known.MemberId, &known.RaftTerm} {
			*id = min(*id, 1)
		}
	case *pb.LeaseTimeToLiveResponse:
		known.TTL = min(known.TTL, 1)
		slices.SortFunc(known.Keys, bytes.Compare)
	case *pb.LeaseLeasesResponse:
		slices.SortFunc(known.Leases, func(a, b *pb.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) })
	}
	message.Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		switch {
		case field.Message() == nil:
		case field.IsList():
			for at := range value.List().Len() {
				normalize(value.List().Get(at).Message())
			}
		default:
			normalize(value.Message())
		}
		return true
	})
}
