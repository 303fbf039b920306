package namespace

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/status"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// maxJobs is about the number of puts that fill a batch.
const maxJobs = 340

var errNeedsRead = errors.New("a job has hints")

// job is a request that waits for a batch.
type job struct {
	ctx     context.Context
	meter   *budget.Meter
	hints   []mvcc.Query
	request func(*mvcc.Batch) error
	// isStaged is set if the request has left a deletion in the head. It is valid once done has a result.
	isStaged bool
	done     chan error
}

// Write evaluates a request, as often as other gateways make that necessary, and commits its last evaluation. Unless the error is
// [rushkv.ErrOutcomeUnknown], a request that fails has no effect.
func (n *Namespace) Write(ctx context.Context, meter *budget.Meter, hints []mvcc.Query, request func(*mvcc.Batch) error) error {
	next := &job{ctx: ctx, meter: meter, hints: hints, request: request, done: make(chan error, 1)}
	select {
	case n.writer.queue <- next:
	case <-ctx.Done():
		return ctx.Err()
	case <-n.ctx.Done():
		return context.Cause(n.ctx)
	}
	// The writer uses the meter and the variables of the request until it is done.
	if err := <-next.done; err != nil || !next.isStaged {
		return err
	}
	if err := n.finishDeletion(ctx); err != nil {
		return fmt.Errorf("%w: the deletion has begun, and will be finished: %v", rushkv.ErrOutcomeUnknown, err)
	}
	return nil
}

// writeInternal is for requests that have no response.
func (n *Namespace) writeInternal(ctx context.Context, hints []mvcc.Query, request func(*mvcc.Batch) error) error {
	meter := n.config.Budget.Meter(0)
	defer meter.Release()
	return n.Write(ctx, meter, hints, request)
}

// finishDeletion relies on the writer, which does that before any request.
func (n *Namespace) finishDeletion(ctx context.Context) error {
	return n.writeInternal(ctx, nil, func(*mvcc.Batch) error { return nil })
}

func (n *Namespace) finishAbandonedDeletion() error {
	if head, _ := n.Head(); head.Deletion == nil {
		return nil
	}
	return n.finishDeletion(n.ctx)
}

// writer commits one batch at a time. It evaluates the requests that arrive meanwhile as if that commit had succeeded.
type writer struct {
	namespace *Namespace
	queue     chan *job
	// jobs are those that were taken from the queue, and are in no draft.
	jobs []*job
	// running is the job that is being evaluated, or nil.
	running *job
	turn    turn
}

func newWriter(n *Namespace) *writer {
	return &writer{namespace: n, queue: make(chan *job), turn: newTurn(n)}
}

func (w *writer) run() {
	for {
		select {
		case first := <-w.queue:
			w.jobs = append(w.jobs, first)
		case <-w.namespace.ctx.Done():
			return
		}
		for w.updateJobs() {
			switch err := w.attempt(); err {
			case nil:
			case errConflict:
				w.namespace.config.OnConflict()
				w.turn.noteConflict()
			default:
				// These were not part of a commit that may have succeeded.
				fail(w.jobs, err)
				w.jobs = nil
			}
		}
		w.turn.release()
	}
}

// updateJobs adds the jobs that wait, drops those whose callers have left, and reports whether any remains.
func (w *writer) updateJobs() bool {
	for len(w.jobs) < maxJobs {
		next := poll(w.queue)
		if next == nil {
			break
		}
		w.jobs = append(w.jobs, next)
	}
	w.jobs = slices.DeleteFunc(w.jobs, func(next *job) bool {
		err := next.ctx.Err()
		if err != nil {
			next.done <- err
		}
		return err != nil
	})
	return len(w.jobs) > 0
}

func fail(jobs []*job, err error) {
	for _, next := range jobs {
		next.done <- err
	}
}

// attempt evaluates and commits a batch, unless it is the turn of another gateway. It goes on while the next one is ready in time.
func (w *writer) attempt() error {
	base, isConfirmed, err := w.base()
	if err != nil || isConfirmed && !w.turn.isOurs(base.Results[0], base.version) {
		return err
	}
	d := w.newDraft(base.Snapshot, func() (reading, error) { return base, nil })
	d.isConfirmed = isConfirmed
	if base.Head.Deletion != nil {
		err = d.ContinueDeletion()
	} else {
		err = w.evaluate(d)
	}
	for err == nil && d != nil {
		d, err = w.settle(d)
	}
	w.discard(d)
	return err
}

// base returns what the next batch starts from. While no other gateway competes, that is the mirror, without a read. If it is outdated,
// the commit fails.
func (w *writer) base() (base reading, isConfirmed bool, err error) {
	n := w.namespace
	queries := []mvcc.Query{w.turn.query()}
	for _, next := range w.jobs {
		queries = append(queries, next.hints...)
	}
	seen, _ := n.Head()
	current := n.mirror.current.Load()
	// In an outage, a read fails with an error that says that nothing was written.
	isUsable := current.etag != "" && current.version() >= seen.Version && n.Contact().Err() == nil
	if isUsable && len(queries) == 1 && w.turn.isUncontested() {
		return reading{mvcc.Snapshot{Head: current.index.Head(), Index: current.index}, current.etag, current.version()}, false, nil
	}
	err = n.mirror.advance(func() (err error) {
		base, err = n.follow(queries)
		return err
	})
	return base, true, err
}

func (w *writer) newDraft(snapshot mvcc.Snapshot, base func() (reading, error)) *draft {
	n := w.namespace
	store := unchangedStore{n.ctx, n.records, base, n.values.get, w.beforeRead}
	return &draft{Batch: mvcc.NewBatch(store, snapshot, n.config.QuotaBytes), store: store}
}

// discard lets the jobs of a draft, which may be nil, wait again.
func (w *writer) discard(d *draft) {
	if d != nil {
		w.jobs = slices.Concat(d.jobs, w.jobs)
	}
}

// evaluate moves as many jobs into a draft as fit.
func (w *writer) evaluate(d *draft) error {
	for _, next := range w.jobs {
		next.meter.Release()
		w.running = next
		err := d.Apply(next.meter.Reserve, next.request)
		w.running = nil
		if err == mvcc.ErrFull {
			d.isClosed = true
			break
		}
		// An error that is not meant for the client comes from the store, and concerns the whole batch.
		if _, isForClient := status.FromError(err); !isForClient {
			return err
		}
		next.isStaged = d.Head().Deletion != nil
		d.jobs = append(d.jobs, next)
		d.results = append(d.results, err)
		w.jobs = w.jobs[1:]
	}
	return nil
}

// beforeRead keeps the turn during a long evaluation, and ends one whose caller has left. All other writes wait for it.
func (w *writer) beforeRead() error {
	w.turn.renew()
	if w.running == nil {
		return nil
	}
	return status.FromContextError(w.running.ctx.Err()).Err()
}

// settle gives the jobs of a draft their results, and returns the next draft, if it has one. With an error, it returns the draft itself if
// that certainly had no effect.
func (w *writer) settle(d *draft) (next *draft, err error) {
	switch {
	case d.IsDirty():
		next, err = w.commit(d)
	case !d.isConfirmed:
		// Without a commit, the results are valid if a read since the arrival of the jobs has found the same head.
		_, _, err = d.store.Read()
	}
	switch isUnknown := errors.Is(err, rushkv.ErrOutcomeUnknown); {
	case err == nil:
		if !d.IsDirty() {
			d.succeed()
		}
		return next, nil
	case isUnknown && len(d.jobs) > 0:
		fail(d.jobs, err)
		return nil, nil
	case isUnknown:
		// The commit was a step of a deletion, on which no waiting request has had an effect.
		return nil, fmt.Errorf("%w: %v", rushkv.ErrUnavailable, err)
	}
	return d, err
}

// commit returns the draft that it has evaluated meanwhile, unless that can't follow at once.
func (w *writer) commit(d *draft) (*draft, error) {
	base, err := d.store.base()
	if err != nil {
		return nil, err
	}
	sent := w.namespace.launch(d, base, w.turn.removal(), w.turn.lookIfDue())
	// The commit removes the ticket, so the next draft must not renew it.
	ticket := w.turn.suspend()
	next := w.newDraft(mvcc.Snapshot{Head: sent.index.Head(), Index: sent.index}, sent.await)
	isUsable := w.evaluateDuring(sent, next) == nil
	<-sent.landed
	if sent.err != nil {
		w.turn.resume(ticket)
	} else {
		w.turn.noteCommit(sent.committed.Results)
	}
	if _, err := sent.await(); err != nil || !isUsable || len(next.jobs) == 0 || !w.turn.isUncontested() {
		w.discard(next)
		next = nil
	}
	return next, sent.err
}

// evaluateDuring gives up at a job with hints, because the next attempt reads those of all jobs together.
func (w *writer) evaluateDuring(sent *flight, d *draft) error {
	for hasLanded := false; ; {
		w.updateJobs()
		if slices.ContainsFunc(w.jobs, func(next *job) bool { return len(next.hints) > 0 }) {
			return errNeedsRead
		}
		if err := w.evaluate(d); err != nil || d.isClosed || len(d.jobs) >= maxJobs || hasLanded {
			return err
		}
		select {
		case next := <-w.queue:
			w.jobs = append(w.jobs, next)
		case <-sent.landed:
			hasLanded = true
		}
	}
}
