package namespace

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/status"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// maxJobs is about the number of puts that fill a batch.
const maxJobs = 340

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

// writer commits one batch at a time. The requests that arrive meanwhile form the next one.
type writer struct {
	namespace *Namespace
	queue     chan *job
	// jobs are those that were taken from the queue, and have no result yet.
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
				// These were not part of a commit.
				w.finish(len(w.jobs), func(int) error { return err })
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

func (w *writer) finish(count int, resultOf func(at int) error) {
	for at, next := range w.jobs[:count] {
		next.done <- resultOf(at)
	}
	w.jobs = slices.Delete(w.jobs, 0, count)
}

// attempt evaluates and commits one batch, unless it is the turn of another gateway.
func (w *writer) attempt() error {
	n := w.namespace
	base, isConfirmed, err := w.base()
	if err != nil {
		return err
	}
	if isConfirmed && !w.turn.isOurs(base.Results[0], base.version) {
		return nil
	}

	store := unchangedStore{n.ctx, n.records, base, n.values.get, w.beforeRead}
	batch := mvcc.NewBatch(store, base.Snapshot, n.config.QuotaBytes)
	results, err := w.evaluate(batch)
	if err != nil {
		return err
	}

	// Without a commit, the results are valid if a read since the arrival of the jobs has found the same head.
	if batch.IsDirty() {
		err = n.mirror.advance(func() error { return w.commit(base, batch) })
	} else if !isConfirmed {
		_, _, err = store.Read()
	}
	if errors.Is(err, rushkv.ErrOutcomeUnknown) && len(results) > 0 {
		w.finish(len(results), func(int) error { return err })
		return nil
	}
	if errors.Is(err, rushkv.ErrOutcomeUnknown) {
		// The commit was a step of a deletion, on which no waiting request has had an effect.
		return fmt.Errorf("%w: %v", rushkv.ErrUnavailable, err)
	}
	if err == nil {
		w.finish(len(results), func(at int) error { return results[at] })
	}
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

// evaluate returns the results of the first jobs.
func (w *writer) evaluate(batch *mvcc.Batch) ([]error, error) {
	if batch.Head().Deletion != nil {
		return nil, batch.ContinueDeletion()
	}
	var results []error
	for _, next := range w.jobs {
		next.meter.Release()
		w.running = next
		err := batch.Apply(next.meter.Reserve, next.request)
		w.running = nil
		if err == mvcc.ErrFull {
			break
		}
		// An error that is not meant for the client comes from the store, and concerns the whole batch.
		if _, isForClient := status.FromError(err); !isForClient {
			return nil, err
		}
		next.isStaged = batch.Head().Deletion != nil
		results = append(results, err)
	}
	return results, nil
}

// beforeRead keeps the turn during a long evaluation, and ends one whose caller has left. All other writes wait for it.
func (w *writer) beforeRead() error {
	w.turn.renew()
	if w.running == nil {
		return nil
	}
	return status.FromContextError(w.running.ctx.Err()).Err()
}

// commit needs the token of the mirror.
func (w *writer) commit(base reading, batch *mvcc.Batch) error {
	n := w.namespace
	writes := batch.Writes()
	started := time.Now()
	committed, err := n.records.commit(n.ctx, base, batch.Head(), append(writes, w.turn.removal()...), w.turn.query())
	if err != errConflict {
		n.config.OnCommit(time.Since(started), err)
	}
	if err != nil {
		return err
	}
	w.turn.noteCommit(committed.Results)
	// Watchers are about to ask for these.
	for _, write := range writes {
		if strings.HasPrefix(write.Key, layout.Values) && len(write.Value) > 0 {
			n.values.cache.Set(write.Key, write.Value)
		}
	}
	n.mirror.publish(batch.Index(committed.Head), committed.etag)
	n.follower.observe(committed.Head)
	return nil
}
