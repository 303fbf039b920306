package namespace

import "context"

// batcher combines concurrent calls into one, and runs one at a time. That call starts after all whose inputs it has, so it sees what
// each of them would have seen.
type batcher[In, Out any] struct {
	ctx       context.Context
	maxWeight int
	// call returns one output for each input.
	call  func([]In) ([]Out, error)
	queue chan *batched[In, Out]
}

type batched[In, Out any] struct {
	inputs []In
	weight int
	// The other fields are valid once done is closed.
	done    chan struct{}
	outputs []Out
	err     error
}

func newBatcher[In, Out any](ctx context.Context, maxWeight int, call func([]In) ([]Out, error)) *batcher[In, Out] {
	return &batcher[In, Out]{ctx: ctx, maxWeight: maxWeight, call: call, queue: make(chan *batched[In, Out])}
}

func (b *batcher[In, Out]) do(ctx context.Context, inputs []In, weight int) ([]Out, error) {
	request := &batched[In, Out]{inputs: inputs, weight: weight, done: make(chan struct{})}
	select {
	case b.queue <- request:
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-b.ctx.Done():
		return nil, context.Cause(b.ctx)
	}
	select {
	case <-request.done:
		return request.outputs, request.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (b *batcher[In, Out]) run() {
	for {
		select {
		case first := <-b.queue:
			for first != nil {
				first = b.serve(first)
			}
		case <-b.ctx.Done():
			return
		}
	}
}

// serve runs a request together with those that wait. It returns the one that did not fit, if any.
func (b *batcher[In, Out]) serve(first *batched[In, Out]) (leftOver *batched[In, Out]) {
	var requests []*batched[In, Out]
	var inputs []In
	weight := 0
	for next := first; next != nil; next = poll(b.queue) {
		weight += next.weight
		if weight > b.maxWeight && next != first {
			leftOver = next
			break
		}
		requests = append(requests, next)
		inputs = append(inputs, next.inputs...)
	}

	outputs, err := b.call(inputs)
	for _, request := range requests {
		request.err = err
		if err == nil {
			request.outputs = outputs[:len(request.inputs)]
			outputs = outputs[len(request.inputs):]
		}
		close(request.done)
	}
	return leftOver
}

// poll returns nil if nothing waits.
func poll[T any](queue <-chan *T) *T {
	select {
	case next := <-queue:
		return next
	default:
		return nil
	}
}
