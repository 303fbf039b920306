package watch

import (
	"context"
	"sync"

	"go.etcd.io/etcd/pkg/v3/adt"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// Hub reads the log once for all watchers that have caught up, and returns each to its stream when one of its keys changes. So a commit
// costs nothing for the others.
type Hub struct {
	log Log

	mu sync.Mutex
	// position is the first change that the hub has not looked at. No parked watcher wants an earlier one that it has not been served.
	position layout.Position
	// spans has a *spanWatchers for each span that is watched, and parked is the number of their watchers.
	spans  adt.IntervalTree
	parked int
}

// spanWatchers are those with one span. It stays in the tree while any of them exists, so that a busy one does not change the tree.
type spanWatchers struct {
	count  int
	parked map[*watcher]*inbox
}

// inbox has the watchers that the hub has returned to a stream. The lock of the hub protects them.
type inbox struct {
	woken []*watcher
	// bell has room for one signal.
	bell chan struct{}
}

// NewHub returns one that has to [Hub.Run].
func NewHub(log Log) *Hub {
	head, _ := log.Head()
	return &Hub{log: log, position: layout.StartOf(head.Revision + 1), spans: adt.NewIntervalTree()}
}

// Run returns when the context has ended.
func (h *Hub) Run(ctx context.Context) {
	for {
		head, changed := h.log.Head()
		for from, isNeeded := h.next(head.Revision); isNeeded; from, isNeeded = h.next(head.Revision) {
			changes, end, err := h.log.Changes(ctx, from, head.Revision)
			if err != nil {
				// Each stream then reads the log itself, and tells its client if that fails.
				h.wakeAll()
			} else {
				h.dispatch(changes, end)
			}
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// next returns where to read on, unless the hub has passed the revision. Without watchers, it skips the log.
func (h *Hub) next(revision int64) (from layout.Position, isNeeded bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.parked == 0 && h.position.Revision <= revision {
		h.position = layout.StartOf(revision + 1)
	}
	return h.position, h.position.Revision <= revision
}

func (h *Hub) dispatch(changes []layout.Change, end layout.Position) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, change := range changes {
		if h.parked == 0 {
			break
		}
		h.spans.Visit(adt.NewStringAffinePoint(change.Key), func(found *adt.IntervalValue) bool {
			for w := range found.Val.(*spanWatchers).parked {
				if w.next <= change.Revision && w.wants(change) {
					h.wake(w, change.Revision)
				}
			}
			return true
		})
	}
	h.position = end
}

func (h *Hub) wakeAll() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.spans.Visit(intervalOf(mvcc.Span{}), func(found *adt.IntervalValue) bool {
		for w := range found.Val.(*spanWatchers).parked {
			h.wake(w, h.position.Revision)
		}
		return true
	})
}

// wake takes the first revision that the watcher may want.
func (h *Hub) wake(w *watcher, revision int64) {
	to := w.peers.parked[w]
	delete(w.peers.parked, w)
	h.parked--
	w.next = max(w.next, revision)
	to.woken = append(to.woken, w)
	select {
	case to.bell <- struct{}{}:
	default:
	}
}

// intervalOf has no empty start, which would be the highest string. No key is empty.
func intervalOf(span mvcc.Span) adt.Interval {
	return adt.NewStringAffineInterval(max(span.Start, "\x00"), span.End)
}

// park takes over the watchers that have been served up to the hub's position, and removes them from the map. Until they are in the inbox,
// only the hub may use their next revision.
func (h *Hub) park(active map[int64]*watcher, to *inbox) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for id, w := range active {
		if layout.StartOf(w.next).Compare(h.position) < 0 {
			continue
		}
		if w.peers == nil {
			w.peers = h.peersOf(w.span)
			w.peers.count++
		}
		w.peers.parked[w] = to
		h.parked++
		delete(active, id)
	}
}

func (h *Hub) peersOf(span mvcc.Span) *spanWatchers {
	if found := h.spans.Find(intervalOf(span)); found != nil {
		return found.Val.(*spanWatchers)
	}
	peers := &spanWatchers{parked: map[*watcher]*inbox{}}
	h.spans.Insert(intervalOf(span), peers)
	return peers
}

// collect empties an inbox, after it has also returned these watchers to it.
func (h *Hub) collect(from *inbox, recalled ...*watcher) []*watcher {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, w := range recalled {
		if w.peers != nil && w.peers.parked[w] != nil {
			h.wake(w, h.position.Revision)
		}
	}
	woken := from.woken
	from.woken = nil
	return woken
}

// forget is for a watcher that has ended, and is not parked.
func (h *Hub) forget(w *watcher) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if w.peers == nil {
		return
	}
	if w.peers.count--; w.peers.count == 0 {
		h.spans.Delete(intervalOf(w.span))
	}
}
