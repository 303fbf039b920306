package watch

import (
	"context"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/status"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

const (
	// The events that a watcher gets in one turn end with the revision that reaches one of these. That bounds the memory of a stream that nobody reads, and gives the
	// other watchers their turn.
	responseBytes   = 256 << 10
	responseChanges = 1000

	// eventBytes is roughly the memory of an event, without its key and its values.
	eventBytes = 256
)

type watcher struct {
	id   int64
	span mvcc.Span
	// start is the revision in the request.
	start int64
	// next is the first revision that the watcher has not been served.
	next int64
	// previousAfter is the last revision whose events have no previous state.
	previousAfter int64
	// joinsUpTo is the last revision that may share its response with others: the newest one when the watcher was created.
	joinsUpTo int64
	// peers belongs to the hub.
	peers *spanWatchers

	skipsPuts, skipsDeletes       bool
	wantsFragments, wantsProgress bool
	// isIdle says whether there has been no event since the last interval of progress.
	isIdle bool
}

func newWatcher(id int64, r *pb.WatchCreateRequest, head layout.Head) *watcher {
	w := &watcher{
		id:             id,
		span:           mvcc.SpanOf(r.Key, r.RangeEnd),
		start:          r.StartRevision,
		next:           r.StartRevision,
		joinsUpTo:      head.Revision,
		previousAfter:  math.MaxInt64,
		skipsPuts:      slices.Contains(r.Filters, pb.WatchCreateRequest_NOPUT),
		skipsDeletes:   slices.Contains(r.Filters, pb.WatchCreateRequest_NODELETE),
		wantsFragments: r.Fragment,
		wantsProgress:  r.ProgressNotify,
		isIdle:         true,
	}
	if r.StartRevision == 0 {
		w.next = head.Revision + 1
	}
	if r.PrevKv {
		// The state before the compacted revision can't be read.
		w.previousAfter = head.Compacted
	}
	return w
}

func (w *watcher) wants(change layout.Change) bool {
	if change.Exists() && w.skipsPuts || !change.Exists() && w.skipsDeletes {
		return false
	}
	return w.span.Contains(change.Key)
}

// sizeOf returns the size of the largest event for a change.
func sizeOf(change layout.Change) int {
	return eventBytes + 2*len(change.Key) + change.ValueBytes + change.Replaced.ValueBytes
}

// serveGroup sends the next events to watchers that have the same next revision, and returns the revision that they have reached. Any error
// ends the stream.
func (s *Stream) serveGroup(ctx context.Context, group []*watcher, upTo int64) (int64, error) {
	defer s.ChangesMeter.Release()
	changes, reached, searchErr := s.findChanges(ctx, group, upTo)
	for _, w := range group {
		err := searchErr
		if err == nil {
			err = s.deliver(ctx, w, w.filter(changes))
		}
		switch err {
		case nil:
			w.next = reached + 1
		case mvcc.ErrOvertaken:
			head, _ := s.Log.Head()
			err = s.endAsCompacted(w, head.Compacted, "")
		case budget.ErrTooLarge:
			err = s.endAsCompacted(w, upTo+1, status.Convert(err).Message())
		}
		if err != nil {
			return 0, err
		}
	}
	return reached, nil
}

func (w *watcher) filter(changes []layout.Change) (wanted []layout.Change) {
	for _, change := range changes {
		if w.wants(change) {
			wanted = append(wanted, change)
		}
	}
	return wanted
}

// findChanges returns those of whole revisions that any watcher wants, and the last revision that it has searched.
func (s *Stream) findChanges(ctx context.Context, group []*watcher, upTo int64) (found []layout.Change, reached int64, err error) {
	var size, searched int
	for from := layout.StartOf(group[0].next); from.Revision <= upTo; {
		var page []layout.Change
		if page, from, err = s.Log.Changes(ctx, from, upTo); err != nil {
			return nil, 0, err
		}
		for _, change := range page {
			if change.Index == 0 && (size >= responseBytes || searched >= responseChanges) {
				return found, change.Revision - 1, nil
			}
			searched++
			if !slices.ContainsFunc(group, func(w *watcher) bool { return w.wants(change) }) {
				continue
			}
			if err := s.ChangesMeter.Reserve(eventBytes + len(change.Key)); err != nil {
				return nil, 0, err
			}
			found = append(found, change)
			size += sizeOf(change)
		}
	}
	return found, upTo, nil
}

// deliver sends the changes of whole revisions, in fragments if the watcher accepts them. A header has the revision of the last event,
// because some clients resume after that.
func (s *Stream) deliver(ctx context.Context, w *watcher, changes []layout.Change) error {
	defer s.ValuesMeter.Release()
	for len(changes) > 0 {
		s.ValuesMeter.Release()
		events, err := s.Log.Events(ctx, s.ValuesMeter, changes[:w.nextFragment(changes)], w.previousAfter)
		if err != nil {
			return err
		}
		for len(events) > 0 {
			count := w.nextResponse(changes[:len(events)])
			revision := changes[count-1].Revision
			response := responseAt(revision, w.id)
			response.Events = events[:count]
			events = events[count:]
			changes = changes[count:]
			response.Fragment = len(changes) > 0 && changes[0].Revision == revision
			if err := s.Send(response); err != nil {
				return err
			}
		}
		w.isIdle = false
	}
	return nil
}

// nextResponse returns how many of the changes can share a response. Some clients only read the first event, which works in etcd unless
// they catch up.
func (w *watcher) nextResponse(changes []layout.Change) int {
	count, _ := slices.BinarySearchFunc(changes, layout.StartOf(max(changes[0].Revision, w.joinsUpTo)+1), layout.Change.Compare)
	return count
}

// nextFragment returns how many of the changes go into the next message.
func (w *watcher) nextFragment(changes []layout.Change) int {
	if !w.wantsFragments {
		return len(changes)
	}
	size := 0
	for at, change := range changes {
		size += sizeOf(change)
		if size > mvcc.MaxRequestBytes && at > 0 {
			return at
		}
	}
	return len(changes)
}
