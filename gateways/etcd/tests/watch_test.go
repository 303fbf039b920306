package tests

import (
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

func (s *site) openWatch(client *clientv3.Client, request *pb.WatchCreateRequest) pb.Watch_WatchClient {
	stream := rig.Must(pb.NewWatchClient(client.ActiveConnection()).Watch(s.ctx))
	require.NoError(s.t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}}))
	require.True(s.t, rig.Must(stream.Recv()).Created)
	return stream
}

func TestProgressWaitsForAWatcherThatIsBehind(t *testing.T) {
	s := start(t)
	const count = 60
	value := strings.Repeat("v", 256<<10)
	for range count {
		s.put("k", value)
	}
	// With a small window, the gateway can't send all events before it reads the request for progress.
	stream := s.openWatch(s.gateway.Client(grpc.WithStaticStreamWindowSize(64<<10)), &pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 1})
	require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{}}))

	events := 0
	for response := rig.Must(stream.Recv()); response.WatchId != -1; response = rig.Must(stream.Recv()) {
		events += len(response.Events)
	}
	require.Equal(t, count, events)
}

func TestAnIdleWatcherGetsProgress(t *testing.T) {
	s := start(t, "--watch-progress-notify-interval=100ms")
	revision := s.put("other", "")
	response := next(t, s.etcd.Watch(s.ctx, "k", clientv3.WithProgressNotify()))
	require.True(t, response.IsProgressNotify())
	require.Equal(t, revision, response.Header.Revision)
}

func TestALargeRevisionComesInFragments(t *testing.T) {
	s := start(t)
	for number := range 6 {
		s.put(fmt.Sprint("k", number), strings.Repeat("v", 1<<20))
	}
	// This client accepts messages of 4 MiB.
	stream := s.openWatch(s.etcd, &pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), PrevKv: true, Fragment: true})
	rig.Must(s.etcd.Delete(s.ctx, "k", clientv3.WithPrefix()))
	events := 0
	for hasMore := true; hasMore; {
		response := rig.Must(stream.Recv())
		events += len(response.Events)
		hasMore = response.Fragment
	}
	require.Equal(t, 6, events)
}

func TestWatchersThatReadNothingTakeNoMemoryForWhatTheyMiss(t *testing.T) {
	s := start(t)
	slow := s.gateway.Client(grpc.WithStaticStreamWindowSize(64 << 10))
	var streams []pb.Watch_WatchClient
	for range 50 {
		streams = append(streams, s.openWatch(slow, &pb.WatchCreateRequest{Key: []byte("k")}))
	}
	// A queue for each stream would need 2,000 MiB.
	var last int64
	for range 160 {
		last = s.put("k", strings.Repeat("v", 256<<10))
	}
	require.Less(t, s.peakMiB(), 1000)

	// After a compaction, a watcher gets events without a gap, and then learns that it has missed the others.
	rig.Must(s.etcd.Compact(s.ctx, last, clientv3.WithCompactPhysical()))
	for revision := int64(2); revision <= last; {
		response := rig.Must(streams[0].Recv())
		if response.Canceled {
			require.Equal(t, last, response.CompactRevision)
			break
		}
		for _, event := range response.Events {
			require.Equal(t, revision, event.Kv.ModRevision)
			revision++
		}
	}
}

// The revision is larger than the gateway's tail of the log.
func TestWatchersShareTheReadsOfALargeRevision(t *testing.T) {
	s := start(t)
	s.fill(10_000)
	var watches []clientv3.WatchChan
	for number := range 400 {
		// Watchers with other metadata get another stream.
		ctx := metadata.AppendToOutgoingContext(s.ctx, "stream", fmt.Sprint(number%40))
		watches = append(watches, s.etcd.Watch(ctx, "k", clientv3.WithCreatedNotify()))
		next(t, watches[number])
	}
	before := s.receivedBytes()
	rig.Must(s.etcd.Delete(s.ctx, "many/", clientv3.WithPrefix()))
	s.put("k", "")
	for _, watch := range watches {
		next(t, watch)
	}
	// One reader of the log needs about 1 MiB.
	require.Less(t, s.receivedBytes()-before, 20<<20)
}

func TestAWatcherThatKeepsUpGetsOneRevisionInEachResponse(t *testing.T) {
	s := start(t)
	first := s.put("k/old", "")
	s.put("k/older", "")
	stream := s.openWatch(s.etcd, &pb.WatchCreateRequest{Key: []byte("k/"), RangeEnd: []byte("k0"), StartRevision: first})
	const count = 100
	var group sync.WaitGroup
	for number := range count {
		group.Go(func() { s.put(fmt.Sprint("k/", number), "") })
	}
	group.Wait()
	require.Len(t, rig.Must(stream.Recv()).Events, 2)
	for range count {
		response := rig.Must(stream.Recv())
		require.Len(t, response.Events, 1)
		require.Equal(t, response.Header.Revision, response.Events[0].Kv.ModRevision)
	}
}

// The watcher has last been served long before the compacted revision.
func TestAnIdleWatcherOutlastsCompactions(t *testing.T) {
	s := start(t)
	stream := s.openWatch(s.etcd, &pb.WatchCreateRequest{Key: []byte("idle")})
	busy := s.etcd.Watch(s.ctx, "busy", clientv3.WithCreatedNotify())
	next(t, busy)
	for range 3 {
		revision := s.put("busy", "")
		next(t, busy)
		rig.Must(s.etcd.Compact(s.ctx, revision, clientv3.WithCompactPhysical()))
	}
	s.put("idle", "")
	require.Len(t, rig.Must(stream.Recv()).Events, 1)
}
