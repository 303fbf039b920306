package namespace

import (
	"context"
	"slices"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// tailChanges is the number of changes that the cache of the log keeps.
const tailChanges = 4096

// logCache has the end of the log, so that each change is read once for all watchers that keep up. The others read from RushKV.
type logCache struct {
	tail atomic.Pointer[tail]
	// extending contains a token while a goroutine reads the next page.
	extending chan struct{}
}

// tail contains all changes from start to before end. It is replaced, and never modified.
type tail struct {
	start, end layout.Position
	changes    []layout.Change
}

func newLogCache() *logCache {
	cache := &logCache{extending: make(chan struct{}, 1)}
	cache.tail.Store(&tail{})
	return cache
}

// page returns the changes from a position in the tail up to a revision, and the position after them.
func (t *tail) page(from layout.Position, upTo int64) ([]layout.Change, layout.Position) {
	end := layout.StartOf(upTo + 1)
	if t.end.Compare(end) < 0 {
		end = t.end
	}
	return t.changes[t.search(from):t.search(end)], end
}

func (t *tail) search(at layout.Position) int {
	found, _ := slices.BinarySearchFunc(t.changes, at, layout.Change.Compare)
	return found
}

// with returns the tail after a page, which starts at its end or later.
func (t *tail) with(from, end layout.Position, page []layout.Change) *tail {
	if from != t.end {
		return &tail{from, end, page}
	}
	// Only the newest tail is extended, and the older ones don't look beyond their length.
	next := &tail{t.start, end, append(t.changes, page...)}
	if excess := len(next.changes) - tailChanges; excess > 0 {
		next.changes = next.changes[excess:]
		next.start = next.changes[0].Position
	}
	return next
}

// Changes returns some changes from a position up to a committed revision, and the position after them. They must not be modified.
// If they have been swept, the error is [mvcc.ErrOvertaken].
func (n *Namespace) Changes(ctx context.Context, from layout.Position, upTo int64) ([]layout.Change, layout.Position, error) {
	for {
		cached := n.log.tail.Load()
		switch {
		case from.Compare(cached.start) < 0:
			return n.logView(ctx, nil).Changes(from, upTo)
		case from.Compare(cached.end) < 0:
			changes, next := cached.page(from, upTo)
			return changes, next, nil
		}
		if err := n.extendTail(ctx, cached, from); err != nil {
			return nil, from, err
		}
	}
}

// extendTail does nothing if another goroutine has replaced the tail first.
func (n *Namespace) extendTail(ctx context.Context, cached *tail, from layout.Position) error {
	select {
	case n.log.extending <- struct{}{}:
		defer func() { <-n.log.extending }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if n.log.tail.Load() != cached {
		return nil
	}
	view := n.logView(ctx, nil)
	page, end, err := view.Changes(from, view.Revision())
	if err == nil {
		n.log.tail.Store(cached.with(from, end, page))
	}
	return err
}

// Events is [mvcc.View.Events].
func (n *Namespace) Events(ctx context.Context, meter *budget.Meter, changes []layout.Change, previousAfter int64) ([]*mvccpb.Event, error) {
	return n.logView(ctx, meter).Events(changes, previousAfter)
}

// logView needs no first read, because a watcher names the revisions that it wants.
func (n *Namespace) logView(ctx context.Context, meter *budget.Meter) *mvcc.View {
	head, _ := n.Head()
	return mvcc.NewView(store{ctx, n}, mvcc.Snapshot{Head: head}, nil, meter.Reserve)
}
