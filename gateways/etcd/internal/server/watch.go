package server

import (
	"context"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/namespace"
	"github.com/rushkv/rushkv/gateways/etcd/internal/watch"
)

// freeWatchBytes has room for an event with two of the largest values. Streams share these through the cache.
const freeWatchBytes = 4 << 20

type watchService struct {
	*gateway
	pb.UnsafeWatchServer
}

func (s watchService) Watch(stream pb.Watch_WatchServer) error {
	s.metrics.watchStreams.Inc()
	defer s.metrics.watchStreams.Dec()
	return s.stream(stream.Context(), func(ctx context.Context, end context.CancelCauseFunc, n *namespace.Namespace) error {
		requests := make(chan *pb.WatchRequest)
		go func() {
			// With JSON, the client has finished sending after its first request.
			if err := receiveAll(ctx, stream.Recv, requests); err != io.EOF {
				end(err)
			}
		}()
		watchers := watch.Stream{
			Log:          n,
			Hub:          n.Hub(),
			ChangesMeter: s.config.Budget.Meter(freeWatchBytes),
			ValuesMeter:  s.config.Budget.Meter(freeWatchBytes),
			Requests:     requests,
			Send: func(response *pb.WatchResponse) error {
				s.identify(response.Header)
				return stream.Send(response)
			},
			ProgressInterval: s.config.ProgressInterval,
		}
		return watchers.Serve(ctx)
	})
}

// receiveAll returns the error that has ended the input.
func receiveAll[T any](ctx context.Context, receive func() (T, error), into chan<- T) error {
	for {
		next, err := receive()
		if err != nil {
			return err
		}
		select {
		case into <- next:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
