package transport

import (
	"context"
	"math"
	"sync"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

const (
	// With more calls in flight, a node stops reading. Their outcome would then be unknown without need.
	maxPipelineCalls = 1024
	maxPipelineBytes = 8 << 20
	// A larger call would delay the ones behind it.
	maxPipelinedCallBytes = 64 << 10

	pipelineOpenTimeout  = 5 * time.Second
	pauseAfterPlannedEnd = 100 * time.Millisecond
	pauseAfterFailure    = 2 * time.Second
)

// pipelines keeps one pipeline to a node open while there are calls.
type pipelines struct {
	mu sync.Mutex
	// current is nil between two pipelines.
	current  *pipeline
	nextOpen time.Time
}

// pipeline is one stream that carries many calls.
type pipeline struct {
	node    *node
	cluster *cluster
	cancel  context.CancelFunc
	// queue has room for all calls in flight, and is ordered by their ids.
	queue chan *pipelinedCall

	mu sync.Mutex
	// isOpen is set once the node has accepted the stream, and until the stream ends.
	isOpen bool
	lastID uint64
	// inFlight includes the calls that nobody waits for any more.
	inFlight map[uint64]*pipelinedCall
	bytes    int
}

type pipelinedCall struct {
	request v1.PipelineRequest
	bytes   int
	// At most one of these is ever set, under the lock of the pipeline.
	wasSent, isWithdrawn bool

	// done is closed after response or err is set. If both are nil, the node has not read the call.
	done     chan struct{}
	response *v1.PipelineResponse
	err      *Error
}

// call sends a request and waits for its response. If both results are nil, the node has not read the request, which then
// needs a stream of its own.
func (ps *pipelines) call(ctx context.Context, a attempt, request *v1.PipelineRequest) (*v1.PipelineResponse, *Error) {
	p := ps.get(a.node, a.cluster)
	if p == nil {
		return nil, nil
	}
	c := p.start(request, a.deadline.Sub(a.started))
	if c == nil {
		return nil, nil
	}
	if a.await(ctx, c.done) {
		return c.response, c.err
	}
	return nil, noResponse(a.node, !p.withdraw(c))
}

// get returns the pipeline for a cluster, or nil. If there is none, it starts to open one.
func (ps *pipelines) get(n *node, to *cluster) *pipeline {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	switch {
	case ps.current != nil && ps.current.cluster == to:
		return ps.current
	case ps.current != nil:
		ps.current.cancel()
	case !time.Now().Before(ps.nextOpen):
		ctx, cancel := context.WithCancel(n.pool.ctx)
		p := &pipeline{
			node:     n,
			cluster:  to,
			cancel:   cancel,
			queue:    make(chan *pipelinedCall, maxPipelineCalls),
			inFlight: map[uint64]*pipelinedCall{},
		}
		ps.current = p
		n.pool.Go(func() {
			pause := p.run(ctx)
			ps.mu.Lock()
			defer ps.mu.Unlock()
			if ps.current == p {
				ps.current = nil
				ps.nextOpen = time.Now().Add(pause)
			}
		})
	}
	return nil
}

// abandon leaves the current pipeline to end with its connection.
func (ps *pipelines) abandon() {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	ps.current = nil
}

// start queues a call. It returns nil if the pipeline can't take it.
func (p *pipeline) start(request *v1.PipelineRequest, timeout time.Duration) *pipelinedCall {
	c := &pipelinedCall{bytes: proto.Size(request), done: make(chan struct{})}
	c.request.Call = request.Call
	c.request.TimeoutMs = uint32(min(max(timeout.Milliseconds(), 1), math.MaxUint32))

	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.isOpen || c.bytes > maxPipelinedCallBytes || len(p.inFlight) >= maxPipelineCalls || p.bytes+c.bytes > maxPipelineBytes {
		return nil
	}
	p.lastID++
	c.request.Id = p.lastID
	p.inFlight[p.lastID] = c
	p.bytes += c.bytes
	p.queue <- c
	return c
}

// withdraw makes sure that a call is never sent. It returns false if it is too late for that.
func (p *pipeline) withdraw(c *pipelinedCall) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	c.isWithdrawn = !c.wasSent
	return c.isWithdrawn
}

// run opens the stream, and passes on its responses until it ends. It returns the pause before the next pipeline.
func (p *pipeline) run(ctx context.Context) time.Duration {
	defer p.cancel()
	stream := p.open(ctx)
	if stream == nil {
		return pauseAfterFailure
	}
	p.mu.Lock()
	p.isOpen = true
	p.mu.Unlock()
	p.node.pool.Go(func() { p.sendAll(ctx, stream) })

	for {
		response, err := stream.Recv()
		if err != nil {
			p.end(math.MaxUint64, status.Convert(err).Message())
			return pauseAfterFailure
		}
		if response.GetClosed() {
			p.end(response.Id, "the node has ended the stream")
			return pauseAfterPlannedEnd
		}
		p.complete(response)
	}
}

// open returns nil unless the node accepts the stream. No write is sent before, because it would end in doubt.
func (p *pipeline) open(ctx context.Context) v1.Kv_PipelineClient {
	defer time.AfterFunc(pipelineOpenTimeout, p.cancel).Stop()
	c, failure := p.node.connection(false)
	if failure != nil {
		return nil
	}
	stream, err := v1.NewKvClient(c).Pipeline(p.node.withMetadata(ctx, p.cluster))
	if err != nil {
		return nil
	}
	if header, _ := stream.Header(); header == nil {
		return nil
	}
	return stream
}

func (p *pipeline) sendAll(ctx context.Context, stream v1.Kv_PipelineClient) {
	for {
		select {
		case c := <-p.queue:
			// If this fails, so does the next receive.
			if p.markSent(c) && stream.Send(&c.request) != nil {
				return
			}
		case <-ctx.Done():
			return
		}
	}
}

// markSent reports whether a call is still to be sent.
func (p *pipeline) markSent(c *pipelinedCall) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.isOpen && c.isWithdrawn {
		p.remove(c)
	}
	c.wasSent = p.isOpen && !c.isWithdrawn
	return c.wasSent
}

func (p *pipeline) complete(response *v1.PipelineResponse) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if c := p.inFlight[response.Id]; c != nil && c.wasSent {
		p.remove(c)
		c.response = response
		close(c.done)
	}
}

func (p *pipeline) remove(c *pipelinedCall) {
	delete(p.inFlight, c.request.Id)
	p.bytes -= c.bytes
}

// end completes all calls in flight. The node has not read those after lastRead.
func (p *pipeline) end(lastRead uint64, cause string) {
	broken := &Error{Reason: Unavailable, Message: p.node.address + ": the connection has failed: " + cause, MayHaveHappened: true}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isOpen = false
	for id, c := range p.inFlight {
		if c.wasSent && id <= lastRead {
			c.err = broken
		}
		p.remove(c)
		close(c.done)
	}
}
