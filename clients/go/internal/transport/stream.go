package transport

import (
	"context"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/rushkv/rushkv/clients/go/internal/keyhash"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// Stream delivers the responses to one request, such as a scan or a watch.
type Stream struct {
	node   *node
	ctx    context.Context
	stream grpc.ClientStream
	// Close ends the stream. Any goroutine can call it, any number of times.
	Close func()
}

// Open tries one node after another until one accepts the request. The stream lasts as long as ctx.
func (p *Pool) Open(ctx context.Context, deadline time.Time, method string, request proto.Message) (*Stream, *Error) {
	var stream *Stream
	err := p.newCall(ctx, deadline).read(routeOfStream(request), func(a attempt) (_ hint, err *Error) {
		if stream, err = a.open(ctx, method, request); err != nil {
			// A background task also retries the errors that end this call, and they may be those of one node.
			p.avoid(a.node)
		}
		return hint{}, err
	})
	return stream, err
}

// routeOfStream sends a linearizable scan to the leader of its first key. Any node could serve it, but one node would then
// have to merge the records of all scans.
func routeOfStream(request proto.Message) route {
	scan, ok := request.(*v1.ScanRequest)
	switch {
	case !ok || scan.Consistency == v1.Consistency_CONSISTENCY_STALE:
		return route{}
	case len(scan.Prefix) > 0:
		return toLeaderOf(keyhash.Of(scan.Prefix))
	}
	return toLeaderOf(keyhash.Of(scan.Start))
}

func (a attempt) open(ctx context.Context, method string, request proto.Message) (*Stream, *Error) {
	n := a.node
	c, failure := n.connection(true)
	if failure != nil {
		return nil, failure
	}
	ctx, cancel := context.WithCancel(n.withMetadata(ctx, a.cluster))
	s := &Stream{node: n, ctx: ctx}
	s.Close = sync.OnceFunc(func() {
		cancel()
		c.longStreams.Add(-1)
	})
	hasStarted := make(chan struct{})
	defer close(hasStarted)
	go func() {
		if !a.await(ctx, hasStarted) {
			s.Close()
		}
	}()
	if err := s.start(c, method, request); err != nil {
		s.Close()
		return nil, errorOfStatus(n, err, false)
	}
	return s, nil
}

// start sends the request, and waits until the node has accepted it.
func (s *Stream) start(c *connection, method string, request proto.Message) error {
	var err error
	if s.stream, err = c.NewStream(s.ctx, &grpc.StreamDesc{ServerStreams: true}, method); err != nil {
		return err
	}
	if err := s.stream.SendMsg(request); err != nil {
		return err
	}
	if header, _ := s.stream.Header(); header == nil {
		// The stream has ended without any message, so this only returns its status.
		if err := s.stream.RecvMsg(nil); err != io.EOF {
			return err
		}
	}
	return nil
}

// Receive waits for the next message. Otherwise, it closes the stream, and returns the error if that has failed.
func (s *Stream) Receive(message proto.Message, timeout time.Duration) (bool, *Error) {
	timer := time.AfterFunc(timeout, s.Close)
	err := s.stream.RecvMsg(message)
	isSilent := !timer.Stop()
	if err == nil {
		return true, nil
	}
	isAbandoned := s.ctx.Err() != nil && !isSilent
	s.Close()
	if err == io.EOF {
		return false, nil
	}
	failure := errorOfStatus(s.node, err, false).withoutEffect()
	if !isAbandoned {
		s.node.pool.avoid(s.node)
		if !failure.isResponse {
			s.node.fail(failure)
		}
	}
	return false, failure
}

// HasAlternative reports whether another node is healthy.
func (s *Stream) HasAlternative() bool {
	return s.node.pool.pick([]*node{s.node}) != nil
}
