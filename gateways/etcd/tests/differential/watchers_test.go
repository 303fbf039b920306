package differential

import (
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

// watchStream collects the responses of one server.
type watchStream struct {
	*comparison
	stream    pb.Watch_WatchClient
	responses chan *pb.WatchResponse
	// received has all events of each watcher in one response, or the response that has ended it.
	received map[int64]*pb.WatchResponse
}

func (c *comparison) openStream(server *grpc.ClientConn) *watchStream {
	s := &watchStream{
		comparison: c,
		stream:     rig.Must(pb.NewWatchClient(server).Watch(c.ctx, callOptions...)),
		responses:  make(chan *pb.WatchResponse, 100_000),
		received:   map[int64]*pb.WatchResponse{},
	}
	go func() {
		defer close(s.responses)
		for {
			response, err := s.stream.Recv()
			if err != nil {
				return
			}
			s.responses <- response
		}
	}()
	return s
}

// await collects responses until the wanted one, and returns nil after the timeout.
func (s *watchStream) await(timeout time.Duration, isWanted func(*pb.WatchResponse) bool) *pb.WatchResponse {
	for deadline := time.After(timeout); ; {
		select {
		case response, isOpen := <-s.responses:
			require.True(s.t, isOpen, "the stream has ended")
			if isWanted(response) {
				return response
			}
			s.collect(response)
		case <-deadline:
			return nil
		}
	}
}

func (s *watchStream) collect(response *pb.WatchResponse) {
	if response.CompactRevision != 0 {
		s.received[response.WatchId] = response
	} else if len(response.Events) > 0 {
		all := s.received[response.WatchId]
		all.Events = append(all.Events, response.Events...)
	}
}

func (s *watchStream) create(request *pb.WatchCreateRequest) *pb.WatchResponse {
	require.NoError(s.t, s.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}}))
	created := s.await(rig.Patience, (*pb.WatchResponse).GetCreated)
	if !created.Canceled {
		s.received[created.WatchId] = &pb.WatchResponse{}
	}
	return created
}

// cancelCompacted does what clientv3 does. Until then, etcd sends no progress on the stream.
func (s *watchStream) cancelCompacted() {
	for id, response := range s.received {
		if response.CompactRevision != 0 {
			cancel := &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}
			require.NoError(s.t, s.stream.Send(&pb.WatchRequest{RequestUnion: cancel}))
		}
	}
}

// catchUp relies on progress, so that progress which overtakes an event fails the comparison.
func (s *watchStream) catchUp() {
	isProgress := func(response *pb.WatchResponse) bool {
		return response.WatchId == -1 && response.Header.Revision == s.revision
	}
	for {
		s.cancelCompacted()
		require.NoError(s.t, s.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{}}))
		if s.await(20*time.Millisecond, isProgress) != nil {
			return
		}
	}
}

// watchers are the same on etcd and on a gateway.
type watchers struct {
	*comparison
	want, got *watchStream
	requests  map[int64]*pb.WatchCreateRequest
}

func (c *comparison) startWatchers() watchers {
	w := watchers{c, c.openStream(c.etcd), c.openStream(pick(c.generator, c.gateways...)), map[int64]*pb.WatchCreateRequest{}}
	w.create(&pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, PrevKv: true})
	for range 5 {
		request := c.watch()
		// etcd keeps the id of a compacted watcher until the client cancels it. The gateway frees it, so such a one gets an id of its own.
		if request.StartRevision != 0 && request.StartRevision < c.compacted {
			request.WatchId = int64(100 + c.sent)
		}
		w.create(request)
	}
	return w
}

func (w watchers) create(request *pb.WatchCreateRequest) {
	w.sent++
	created := w.want.create(request)
	w.requireSame(request, created, w.got.create(request))
	if !created.Canceled {
		w.requests[created.WatchId] = request
	}
}

func (w watchers) compare() {
	// This one starts so far back that it is still catching up when the progress is requested.
	w.create(&pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: max(w.compacted, w.revision-500, 1), PrevKv: true})
	w.got.catchUp()
	w.want.catchUp()
	for id, request := range w.requests {
		w.requireSame(request, w.want.received[id], w.got.received[id])
		w.outcomes["events"] += len(w.want.received[id].Events)
	}
}
