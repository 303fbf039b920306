package namespace

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/maypok86/otter/v2"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

const (
	// tailChanges is the number of changes in the tail.
	tailChanges = 4096
	// Earlier pages stay for this long, and up to this size.
	pageLifetime = 10 * time.Second
	pagesBytes   = 32 << 20
	// changeBytes is roughly the memory of a change, without its key.
	changeBytes = 128
)

// logCache has the end of the log, so that each change is read once for all watchers that keep up.
type logCache struct {
	tail atomic.Pointer[segment]
	// extending contains a token while a goroutine reads the next page.
	extending chan struct{}
	// pages contains earlier ones by their start. After a large revision, all streams are behind the tail, and read the same pages.
	pages *otter.Cache[layout.Position, *segment]
}

// segment contains all changes from start to before end. It is replaced, and never modified.
type segment struct {
	start, end layout.Position
	changes    []layout.Change
}

func newLogCache() *logCache {
	cache := &logCache{extending: make(chan struct{}, 1)}
	cache.tail.Store(&segment{})
	cache.pages = otter.Must(&otter.Options[layout.Position, *segment]{
		MaximumWeight:    pagesBytes,
		Weigher:          func(_ layout.Position, page *segment) uint32 { return page.bytes() },
		ExpiryCalculator: otter.ExpiryAccessing[layout.Position, *segment](pageLifetime),
	})
	return cache
}

func (s *segment) bytes() uint32 {
	bytes := changeBytes
	for _, change := range s.changes {
		bytes += changeBytes + len(change.Key)
	}
	return uint32(bytes)
}

// page returns the changes from a position in the segment up to a revision, and the position after them.
func (s *segment) page(from layout.Position, upTo int64) ([]layout.Change, layout.Position) {
	end := layout.StartOf(upTo + 1)
	if s.end.Compare(end) < 0 {
		end = s.end
	}
	return s.changes[s.search(from):s.search(end)], end
}

func (s *segment) search(at layout.Position) int {
	found, _ := slices.BinarySearchFunc(s.changes, at, layout.Change.Compare)
	return found
}

// with returns the tail after a page, which starts at its end or later.
func (s *segment) with(page *segment) *segment {
	if page.start != s.end {
		return page
	}
	// Only the newest tail is extended, and the older ones don't look beyond their length.
	next := &segment{s.start, page.end, append(s.changes, page.changes...)}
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
		if from.Compare(cached.start) < 0 {
			var err error
			if cached, err = n.log.pages.Get(n.ctx, from, otter.LoaderFunc[layout.Position, *segment](n.readPage)); err != nil {
				return nil, from, err
			}
		}
		if from.Compare(cached.end) < 0 {
			changes, next := cached.page(from, upTo)
			return changes, next, nil
		}
		if err := n.extendTail(ctx, cached, from); err != nil {
			return nil, from, err
		}
	}
}

// extendTail does nothing if another goroutine has replaced the tail first.
func (n *Namespace) extendTail(ctx context.Context, cached *segment, from layout.Position) error {
	select {
	case n.log.extending <- struct{}{}:
		defer func() { <-n.log.extending }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if n.log.tail.Load() != cached {
		return nil
	}
	page, err := n.readPage(ctx, from)
	if err == nil {
		n.log.tail.Store(cached.with(page))
	}
	return err
}

// readPage reads up to the newest revision, which from must not be after.
func (n *Namespace) readPage(ctx context.Context, from layout.Position) (*segment, error) {
	view := n.logView(ctx, nil)
	changes, end, err := view.Changes(from, view.Revision())
	return &segment{from, end, changes}, err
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
