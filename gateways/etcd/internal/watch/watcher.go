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
	// A response ends with the revision that reaches one of these. That bounds the memory of a stream that nobody reads, and gives the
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
			err = s.deliver(ctx, w, w.filter(changes), reached)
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

// deliver sends one response, in fragments if the watcher accepts them. Its header has the revision that the watcher has reached, because
// some clients resume after that.
func (s *Stream) deliver(ctx context.Context, w *watcher, changes []layout.Change, reached int64) error {
	defer s.ValuesMeter.Release()
	for len(changes) > 0 {
		s.ValuesMeter.Release()
		count := w.nextFragment(changes)
		events, err := s.Log.Events(ctx, s.ValuesMeter, changes[:count], w.previousAfter)
		if err != nil {
			return err
		}
		changes = changes[count:]
		response := responseAt(reached, w.id)
		response.Events = events
		response.Fragment = len(changes) > 0
		if err := s.Send(response); err != nil {
			return err
		}
		w.isIdle = false
	}
	return nil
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
