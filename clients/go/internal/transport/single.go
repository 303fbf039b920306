package transport

import (
	"context"
	"crypto/rand"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/rushkv/rushkv/clients/go/internal/keyhash"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// Do makes a get, a write or a transaction. They have the form for a pipeline, however they are sent. The pool takes
// over the request, but does not modify the operations of a transaction.
func (p *Pool) Do(ctx context.Context, request *v1.PipelineRequest) (*v1.PipelineResponse, *Error) {
	if isWrite(request) {
		return p.NewWrite(request).Send(ctx)
	}
	var to route
	if get := request.GetGet(); get.GetConsistency() != v1.Consistency_CONSISTENCY_STALE && get.GetSnapshot() == "" {
		hash := hashOf(request)
		to = route{toLeader: true, hash: hash, isSpread: true, near: placeOfRead(request.GetTxn(), hash)}
	}
	var response *v1.PipelineResponse
	err := p.newCall(ctx, p.Deadline(ctx)).read(to, func(a attempt) (forwarded hint, err *Error) {
		response, forwarded, err = a.send(ctx, request)
		return forwarded, err
	})
	return response, err
}

// Read makes a call that any node can serve, and that is harmless to repeat.
func (p *Pool) Read(ctx context.Context, method string, request, response proto.Message) *Error {
	return p.newCall(ctx, p.Deadline(ctx)).read(route{}, func(a attempt) (hint, *Error) {
		return a.invoke(ctx, method, request, response)
	})
}

// Write takes effect at most once, however often it is sent.
type Write struct {
	pool     *Pool
	request  *v1.PipelineRequest
	id       []byte
	hash     uint64
	progress progress
	wasSent  bool
	isOver   bool
}

// NewWrite gives a request its id.
func (p *Pool) NewWrite(request *v1.PipelineRequest) *Write {
	return &Write{pool: p, request: request, id: newRequestID(), hash: hashOf(request)}
}

func newRequestID() []byte {
	id := make([]byte, 16)
	// This never returns an error.
	_, _ = rand.Read(id)
	return id
}

// IsInDoubt reports whether the outcome is unknown, but another Send can still reveal it.
func (w *Write) IsInDoubt() bool {
	return w.progress.doubt != nil && !w.isOver
}

// Send makes attempts until the deadline.
func (w *Write) Send(ctx context.Context) (*v1.PipelineResponse, *Error) {
	c := w.pool.newCall(ctx, w.pool.Deadline(ctx))
	c.isSlow = hasManyTags(w.request.GetTxn())
	for {
		a, err := c.next(toLeaderOf(w.hash))
		if err != nil {
			return nil, w.progress.report(err)
		}
		if !w.progress.prepare(a.cluster, w.hash) {
			w.isOver = true
			return nil, w.progress.report(w.progress.doubt)
		}
		if w.wasSent {
			// A pipeline may still be encoding the previous attempt.
			w.request = proto.CloneOf(w.request)
		}
		w.wasSent = true
		setRequestID(w.request, w.id, w.progress.revision)

		response, forwarded, err := a.send(ctx, w.request)
		c.observe(a, forwarded, err)
		if err == nil {
			w.raiseRevisions(a.cluster, response)
			return response, nil
		}
		switch report, next := w.progress.fail(err); next {
		case stop:
			w.isOver = true
			return nil, report
		case retryElsewhere:
			// Another wait for the lock could outlast the deadline, and leave the outcome unknown.
			if _, isLocked := err.Metadata["locked"]; isLocked && !w.IsInDoubt() && time.Until(c.deadline) < minAttempt {
				return nil, report
			}
			c.tryElsewhere(a, err)
		}
	}
}

// raiseRevisions keeps the known revisions recent, so that later writes can be retried.
func (w *Write) raiseRevisions(own *cluster, response *v1.PipelineResponse) {
	outcome := response.GetTxn()
	own.raiseRevision(w.hash, max(revisionOfWrite(response), outcome.GetRevision()))
	if outcome == nil || outcome.Revision != 0 {
		return
	}
	// With several tags, each write has its own revision.
	ops := branch(w.request.GetTxn(), outcome)
	for at, result := range outcome.Results[:min(len(ops), len(outcome.Results))] {
		own.raiseRevision(keyhash.Of(keyOfWrite(ops[at])), revisionOfWrite(result))
	}
}

// send uses the node's pipeline if it can, and otherwise a stream of its own.
func (a attempt) send(ctx context.Context, request *v1.PipelineRequest) (*v1.PipelineResponse, hint, *Error) {
	a.node.load.Add(1)
	defer a.node.load.Add(-1)
	var forwarded hint
	response, err := a.node.pipelines.call(ctx, a, request)
	if response == nil && err == nil {
		method, message, part, whole := asUnaryCall(request)
		forwarded, err = a.invoke(ctx, method, message, part)
		response = whole
	}
	if leader := response.GetLeader(); leader != nil {
		forwarded = hint{from: a.node, leader: leader.Address, epoch: leader.Epoch}
	}
	switch {
	case err != nil:
		return nil, forwarded, err
	case response.GetError() != nil:
		return nil, forwarded, errorOfOperation(a.node, response.GetError())
	case !answers(request, response):
		return nil, forwarded, invalidResponse(a.node)
	}
	return response, forwarded, nil
}

func (a attempt) invoke(ctx context.Context, method string, request, response proto.Message) (hint, *Error) {
	ctx, cancel := context.WithDeadline(ctx, a.deadline)
	defer cancel()
	go func() {
		a.await(ctx, nil)
		cancel()
	}()
	return a.node.invoke(ctx, a.cluster, method, request, response)
}
