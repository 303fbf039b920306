package rushkv

import (
	"cmp"
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

const (
	// updatesAhead is the number of updates that are read before the application asks for them.
	updatesAhead = 16
	// maxSilence is the longest time between two messages of a watch that works.
	maxSilence = 8 * time.Second

	// The first and the longest pause after a refusal. Usually, a person has to fix its cause.
	firstRefusedPause = 500 * time.Millisecond
	maxRefusedPause   = 5 * time.Second
)

type updateKind int

const (
	// progressed has the events up to a position. There may be none.
	progressed updateKind = iota
	// synced means that the events so far include each write that was acknowledged before the watch started or resumed.
	synced
	// interrupted means that contact was lost. The feed keeps trying.
	interrupted
	// reset means that changes were missed. The present records follow.
	reset
)

type update struct {
	kind   updateKind
	events []Event
	// err is the cause of an interruption.
	err error
	// position is the one after this update.
	position []byte
}

// feed reads the stream of a watch in the background, and resumes it from the last position whenever it breaks. Watchers and
// live maps consume its updates.
type feed struct {
	client *Client
	// lifetime is the context of the application.
	lifetime context.Context
	// ctx ends with the feed. Unless lifetime has ended, its cause is the error for the application.
	ctx    context.Context
	cancel context.CancelCauseFunc
	// updates is closed after ctx has ended.
	updates chan update

	// Only the goroutine of the feed uses the other fields.
	request *v1.WatchRequest
	// failures is nil if the application receives the errors. Otherwise, the feed also continues after a refusal.
	failures *failureLog
	// stream is nil between two streams.
	stream *transport.Stream
	// What the consumer knows.
	isSynced, isInterrupted bool
	// owesReset says whether a reset has arrived that the consumer does not know of yet.
	owesReset bool
}

func (c *Client) startFeed(ctx context.Context, keys Keys, o options, failures *failureLog) (*feed, error) {
	if err := keys.check(); err != nil {
		return nil, err
	}
	f := &feed{client: c, lifetime: ctx, failures: failures, updates: make(chan update, updatesAhead)}
	f.ctx, f.cancel = context.WithCancelCause(ctx)
	f.request = &v1.WatchRequest{
		Start:       []byte(keys.start),
		End:         []byte(keys.end),
		Position:    o.position,
		ChangesOnly: o.has(ofChangesOnly),
		KeysOnly:    o.has(ofKeysOnly),
		Touches:     o.has(ofTouches),
	}
	if !c.pool.Go(f.run) {
		f.cancel(nil)
		return nil, closed("client")
	}
	return f, nil
}

func (f *feed) run() {
	defer close(f.updates)
	defer f.closeStream()
	defer context.AfterFunc(f.client.pool.Context(), func() { f.cancel(closed("client")) })()
	pauses := transport.NewRetryBackoff()
	refusedPauses := transport.NewBackoff(firstRefusedPause, maxRefusedPause)
	for f.ctx.Err() == nil {
		err := f.forward()
		isNewCause := f.failures != nil && f.failures.record(err)
		switch {
		case err == nil:
			pauses.Reset()
			refusedPauses.Reset()
		case f.ctx.Err() != nil:
		case isFinal(err) || isRefusal(err) && f.failures == nil:
			f.cancel(err)
		case isRefusal(err):
			f.interrupt(err, isNewCause, refusedPauses.NextBackOff())
		default:
			f.interrupt(err, isNewCause, pauses.NextBackOff())
		}
	}
}

// isRefusal reports whether the application has to know of an error, because waiting alone does not help.
func isRefusal(err error) bool {
	return errors.Is(err, ErrAccessDenied) || errors.Is(err, ErrInvalidArgument)
}

// interrupt closes the stream, reports that to the consumer, and pauses.
func (f *feed) interrupt(err error, isNewCause bool, pause time.Duration) {
	f.closeStream()
	if !f.isInterrupted {
		f.client.pool.Logger().Info("watch was interrupted", "start", string(f.request.Start), "error", err)
	}
	if !f.isInterrupted || isNewCause {
		f.isInterrupted = true
		f.isSynced = false
		f.send(update{kind: interrupted, err: err})
	}
	transport.Sleep(f.ctx, pause)
}

// failure returns why the feed has ended, or nil.
func (f *feed) failure() error {
	if f.ctx.Err() == nil {
		return nil
	}
	return cmp.Or(transport.ErrorOf(f.lifetime), context.Cause(f.ctx))
}

// forward passes on the messages up to the next position.
func (f *feed) forward() error {
	last, events, err := f.receive()
	if err != nil {
		return err
	}
	// Without the present records, a watch misses changes until it is synced. The application must not reload before that.
	if f.owesReset && f.request.ChangesOnly && !last.Synced {
		return nil
	}
	if f.owesReset || len(events) > 0 {
		// Another interruption before the watch has caught up is reported again.
		f.isInterrupted = false
	}
	if f.owesReset {
		f.client.pool.Logger().Warn("watch was reset, because it has missed changes", "start", string(f.request.Start))
		f.owesReset = false
		f.isSynced = false
		f.request.Position = nil
		if f.request.ChangesOnly {
			events = nil
			f.request.Position = last.Position
		}
		f.send(update{kind: reset})
	}
	f.request.Position = last.Position
	// A later position replaces this one, so progress without events must not fill the queue.
	if len(events) > 0 || len(f.updates) == 0 {
		f.send(update{kind: progressed, events: events})
	}
	if last.Synced && !f.isSynced {
		f.isInterrupted = false
		f.isSynced = true
		f.send(update{kind: synced})
	}
	return nil
}

// receive returns the next message with a position, and all events up to it.
func (f *feed) receive() (*v1.WatchResponse, []Event, error) {
	if f.stream == nil {
		var err *transport.Error
		// Whoever waits for the start needs the reason of a failure before the timeout.
		deadline := time.Now().Add(f.client.timeout / 10 * 9)
		if f.stream, err = f.client.pool.Open(f.ctx, deadline, v1.Kv_Watch_FullMethodName, proto.CloneOf(f.request)); err != nil {
			return nil, nil, publicError(err)
		}
	}
	var events []Event
	isReset := false
	for {
		message := &v1.WatchResponse{}
		if ok, err := f.stream.Receive(message, maxSilence); !ok {
			ended := &transport.Error{Reason: transport.Unavailable, Message: "the node has ended the stream"}
			return nil, nil, publicError(cmp.Or(err, ended))
		}
		for _, event := range message.Events {
			events = append(events, Event{Kind: EventKind(event.Kind), Record: recordOf(event.Record), Revision: event.Revision})
		}
		if isReset = isReset || message.Reset_; !message.More {
			f.owesReset = f.owesReset || isReset
			return message, events, nil
		}
	}
}

func (f *feed) send(u update) {
	u.position = f.request.Position
	unread := time.NewTimer(maxUnread)
	defer unread.Stop()
	for {
		select {
		case f.updates <- u:
			return
		case <-unread.C:
			f.closeStream()
		case <-f.ctx.Done():
			return
		}
	}
}

func (f *feed) closeStream() {
	if f.stream != nil {
		f.stream.Close()
		f.stream = nil
	}
}
