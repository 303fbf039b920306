// Package watch serves the watchers of one stream from the log of a namespace.
//
// The only state of a watcher is its next revision. So one that is slow takes no memory for the events that it has not read. One that has
// caught up waits in the [Hub].
package watch

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

const (
	// maxWatchers limits those of one stream.
	maxWatchers = 10_000
	// noWatcher is the id in a response that is for none, or for all.
	noWatcher = -1
)

// Log is a namespace, whose methods these are.
type Log interface {
	Head() (layout.Head, <-chan struct{})
	Refresh(ctx context.Context) (layout.Head, error)
	Changes(ctx context.Context, from layout.Position, upTo int64) ([]layout.Change, layout.Position, error)
	Events(ctx context.Context, meter *budget.Meter, changes []layout.Change, previousAfter int64) ([]*mvccpb.Event, error)
}

// Stream is served by one goroutine, which sends both events and progress. So progress never overtakes an event.
type Stream struct {
	Log Log
	// Hub is that of the log.
	Hub *Hub
	// The first counts the changes for a group of watchers, and the second the values for one response.
	ChangesMeter, ValuesMeter *budget.Meter
	// Requests stays open even if the client has finished sending.
	Requests <-chan *pb.WatchRequest
	Send     func(*pb.WatchResponse) error
	// ProgressInterval is the time after which idle watchers get progress, if they have asked for it.
	ProgressInterval time.Duration

	watchers map[int64]*watcher
	// active contains those that the hub does not have.
	active map[int64]*watcher
	inbox  inbox
	nextID int64
	// The stream owes the response to a request for progress, or the notices for idle watchers. For both, all watchers are active.
	owesProgress, owesNotices bool
}

// Serve returns the error that has ended the stream.
func (s *Stream) Serve(ctx context.Context) error {
	s.watchers = map[int64]*watcher{}
	s.active = map[int64]*watcher{}
	s.inbox.bell = make(chan struct{}, 1)
	defer func() {
		for _, w := range s.watchers {
			s.remove(w)
		}
	}()
	ticker := time.NewTicker(s.ProgressInterval)
	defer ticker.Stop()
	noWait := make(chan struct{})
	close(noWait)

	for {
		s.recall()
		head, _ := s.Log.Head()
		err := s.serveAll(ctx, head.Revision)
		if err == nil && s.owesNotices {
			err = s.notifyIdle(head.Revision)
		}
		if err != nil {
			return err
		}
		if !s.owesProgress {
			s.Hub.park(s.active, &s.inbox)
		}
		woken := s.inbox.bell
		if len(s.active) > 0 {
			woken = noWait
		}
		select {
		case request := <-s.Requests:
			err = s.handle(ctx, request)
		case <-ticker.C:
			s.owesNotices = true
			s.recallAll()
		case <-woken:
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
		if err != nil {
			return err
		}
	}
}

// serveAll gives each active watcher its next events, and sends the progress that is owed once all have reached the revision.
func (s *Stream) serveAll(ctx context.Context, revision int64) error {
	// Watchers at the same revision search the log together.
	groups := map[int64][]*watcher{}
	for _, w := range s.active {
		if w.next <= revision {
			groups[w.next] = append(groups[w.next], w)
		}
	}
	isServed := true
	for _, group := range groups {
		reached, err := s.serveGroup(ctx, group, revision)
		if err != nil {
			return err
		}
		isServed = isServed && reached == revision
	}
	if !isServed || !s.owesProgress {
		return nil
	}

	s.owesProgress = false
	// A client resumes after the revision of the progress, which must not take a watcher back before its start.
	startsLater := func(w *watcher) bool { return w.start > revision }
	if len(s.watchers) == 0 || slices.ContainsFunc(slices.Collect(maps.Values(s.watchers)), startsLater) {
		return nil
	}
	return s.Send(responseAt(revision, noWatcher))
}

func (s *Stream) notifyIdle(revision int64) error {
	s.owesNotices = false
	for _, w := range s.watchers {
		if w.wantsProgress && w.isIdle && w.start <= revision && w.next > revision {
			if err := s.Send(responseAt(revision, w.id)); err != nil {
				return err
			}
		}
		w.isIdle = true
	}
	return nil
}

// recall makes these watchers active, and those that the hub has woken.
func (s *Stream) recall(watchers ...*watcher) {
	for _, w := range s.Hub.collect(&s.inbox, watchers...) {
		s.active[w.id] = w
	}
}

func (s *Stream) recallAll() {
	s.recall(slices.Collect(maps.Values(s.watchers))...)
}

func (s *Stream) remove(w *watcher) {
	s.recall(w)
	s.Hub.forget(w)
	delete(s.watchers, w.id)
	delete(s.active, w.id)
}

func responseAt(revision, id int64) *pb.WatchResponse {
	return &pb.WatchResponse{Header: &pb.ResponseHeader{Revision: revision}, WatchId: id}
}

// handle ignores a request that it does not know, as etcd does.
func (s *Stream) handle(ctx context.Context, request *pb.WatchRequest) error {
	switch request := request.RequestUnion.(type) {
	case *pb.WatchRequest_CreateRequest:
		return s.create(ctx, request.CreateRequest)
	case *pb.WatchRequest_CancelRequest:
		return s.cancel(request.CancelRequest.WatchId)
	case *pb.WatchRequest_ProgressRequest:
		s.owesProgress = true
		s.recallAll()
	}
	return nil
}

func (s *Stream) create(ctx context.Context, r *pb.WatchCreateRequest) error {
	head, err := s.Log.Refresh(ctx)
	if err != nil {
		return err
	}
	if len(r.Key) == 0 {
		r.Key = []byte{0}
	}
	response := responseAt(head.Revision, noWatcher)
	response.Created = true
	if reason := s.refusal(r); reason != "" {
		response.Canceled = true
		response.CancelReason = reason
		return s.Send(response)
	}

	w := newWatcher(s.chooseID(r.WatchId), r, head)
	response.WatchId = w.id
	if err := s.Send(response); err != nil {
		return err
	}
	if w.next < head.Compacted {
		return s.endAsCompacted(w, head.Compacted, "")
	}
	s.watchers[w.id] = w
	s.active[w.id] = w
	return nil
}

// refusal has etcd's words, because clients match them.
func (s *Stream) refusal(r *pb.WatchCreateRequest) string {
	hasEnd := len(r.RangeEnd) > 0 && string(r.RangeEnd) != "\x00"
	switch {
	case r.StartRevision < 0:
		return rpctypes.ErrCompacted.Error()
	case hasEnd && string(r.Key) >= string(r.RangeEnd):
		return "mvcc: watcher range is empty"
	case r.WatchId != 0 && s.watchers[r.WatchId] != nil:
		return "mvcc: duplicate watch ID provided on the WatchStream"
	case len(s.watchers) >= maxWatchers:
		return fmt.Sprintf("rushkv-etcd: the stream has %d watchers, which is the limit; open another one", maxWatchers)
	}
	return ""
}

func (s *Stream) chooseID(requested int64) int64 {
	if requested != 0 {
		return requested
	}
	for s.watchers[s.nextID] != nil {
		s.nextID++
	}
	s.nextID++
	return s.nextID - 1
}

func (s *Stream) cancel(id int64) error {
	if s.watchers[id] == nil {
		return nil
	}
	s.remove(s.watchers[id])
	head, _ := s.Log.Head()
	response := responseAt(head.Revision, id)
	response.Canceled = true
	return s.Send(response)
}

// endAsCompacted tells the client to list the keys again. As in etcd, the header has no revision, from which it might resume instead.
func (s *Stream) endAsCompacted(w *watcher, oldestRevision int64, reason string) error {
	s.remove(w)
	response := responseAt(0, w.id)
	response.Canceled = true
	response.CompactRevision = oldestRevision
	response.CancelReason = reason
	return s.Send(response)
}
