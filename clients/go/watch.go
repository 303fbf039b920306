package rushkv

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"strconv"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// EventKind says what has happened to a key.
type EventKind int

const (
	// EventPut is a present record, a put or an addition.
	EventPut = EventKind(v1.EventKind_EVENT_KIND_PUT)
	// EventDelete means that the key was deleted.
	EventDelete = EventKind(v1.EventKind_EVENT_KIND_DELETE)
	// EventExpire means that the key has expired. If that was just before the watch started, there was no put for it.
	EventExpire = EventKind(v1.EventKind_EVENT_KIND_EXPIRE)
	// EventTouch means that only the time to live has changed. The record has no value.
	EventTouch = EventKind(v1.EventKind_EVENT_KIND_TOUCH)
	// EventSynced has no record, and needs [WithSynced].
	EventSynced EventKind = -1
)

func (k EventKind) String() string {
	switch k {
	case EventPut:
		return "put"
	case EventDelete:
		return "delete"
	case EventExpire:
		return "expire"
	case EventTouch:
		return "touch"
	case EventSynced:
		return "synced"
	}
	return "EventKind(" + strconv.Itoa(int(k)) + ")"
}

// Event is a present record, or a change.
type Event struct {
	Kind EventKind
	// Record is the state after the change. After a delete or an expiry, it only has its Key and ModRevision.
	Record
	// Revision orders the changes to keys with the same tag. It is 0 for a present record.
	Revision uint64
}

// Watcher is the result of [Client.Watch]. Only one goroutine at a time may use it, but any can close it.
type Watcher struct {
	feed          *feed
	reportsSynced bool
	// first is the update that has completed the start, until it is read.
	first *update

	// events are the unread rest of an update.
	events                        []Event
	position, positionAfterEvents []byte

	// outage is why contact was lost, or nil. Next reports it at outageDue.
	outage    error
	outageDue time.Time
	// hasEnded says whether Next has returned the last error.
	hasEnded bool
}

// Watch returns the present records of some keys, and then each change once. Changes to keys with the same tag are in
// order. If a node fails, the watch resumes without a gap. The options are [WithChangesOnly], [WithKeysOnly], [WithTouches],
// [WithSynced] and [WithPosition].
//
// The watch has started when this returns, within [Config.Timeout], so it misses no later write. While the present
// records arrive, it may only show the result of several changes to a key.
//
// It lasts until the context ends or you close it. If you only need the current values, use [Client.LiveMap].
func (c *Client) Watch(ctx context.Context, keys Keys, opts ...WatchOption) (*Watcher, error) {
	o, err := collect("Watch", opts)
	if err != nil {
		return nil, err
	}
	return observe(ctx, c, Call{Operation: "watch"}, func(c *Client) (*Watcher, error) { return c.watch(ctx, keys, o) })
}

func (c *Client) watch(ctx context.Context, keys Keys, o options) (*Watcher, error) {
	f, err := c.startFeed(ctx, keys, o, nil)
	if err != nil {
		return nil, err
	}
	w := &Watcher{feed: f, reportsSynced: o.has(ofSynced), position: o.position}
	// Otherwise, the present records or the position cover the time until the node has reached all partitions.
	needsSync := o.has(ofChangesOnly) && len(o.position) == 0
	if err := w.awaitStart(needsSync); err != nil {
		w.Close()
		return nil, err
	}
	return w, nil
}

func (w *Watcher) awaitStart(needsSync bool) error {
	var cause error = newError(ErrUnavailable, transport.DeadlineExceeded, "the watch has not started in time")
	timeout := time.After(w.feed.client.timeout)
	for {
		select {
		case u, ok := <-w.feed.updates:
			switch {
			case !ok:
				return w.feed.failure()
			case u.kind == interrupted:
				cause = u.err
			case !needsSync:
				w.first = &u
				return nil
			case u.kind == synced:
				// The earlier changes were made before the watch has started.
				w.position = u.position
				w.first = &u
				return nil
			}
		case <-timeout:
			return cause
		}
	}
}

// Next waits for the next event. If ctx ends first, it returns the error of ctx, and no event is lost.
//
// You can keep reading after two other errors:
//   - [ErrWatchReset]: the cluster no longer has the changes that the watch has missed. Forget all records, because the
//     present ones follow. With [WithChangesOnly], read them again yourself; the watch has every change from now on.
//   - [ErrUnavailable]: the watch could not resume for [Config.Timeout], and at least 5 seconds. It keeps trying, and misses
//     nothing.
//
// All others have ended the watch, such as [ErrAccessDenied] and [ErrClosed]. Next then keeps returning that error.
func (w *Watcher) Next(ctx context.Context) (Event, error) {
	if err := transport.ErrorOf(ctx); err != nil {
		return Event{}, err
	}
	if w.feed.ctx.Err() != nil {
		return Event{}, w.end()
	}
	for len(w.events) == 0 {
		u, err := w.nextUpdate(ctx)
		if err != nil {
			return Event{}, err
		}
		if err := w.apply(u); err != nil {
			return Event{}, err
		}
	}
	event := w.events[0]
	if w.events = w.events[1:]; len(w.events) == 0 {
		w.events = nil
		w.position = w.positionAfterEvents
	}
	return event, nil
}

func (w *Watcher) nextUpdate(ctx context.Context) (update, error) {
	if first := w.first; first != nil {
		w.first = nil
		return *first, nil
	}
	var outageIsDue <-chan time.Time
	// An outage that has ended while the application was busy is not reported.
	if w.outage != nil && len(w.feed.updates) == 0 {
		outageIsDue = time.After(time.Until(w.outageDue))
	}
	select {
	case u, ok := <-w.feed.updates:
		if !ok {
			return update{}, w.end()
		}
		return u, nil
	case <-outageIsDue:
		w.outageDue = time.Now().Add(w.feed.client.patience())
		return update{}, lostContact(w.outage)
	case <-ctx.Done():
		return update{}, transport.ErrorOf(ctx)
	}
}

// end returns the error that has ended the feed.
func (w *Watcher) end() error {
	w.hasEnded = true
	return w.feed.failure()
}

func lostContact(cause error) error {
	message := cause.Error()
	if details, ok := errors.AsType[*Error](cause); ok {
		message = details.Message
	}
	return newError(ErrUnavailable, transport.Unavailable, "the watch has lost contact with the cluster: %s", message)
}

func (w *Watcher) apply(u update) error {
	if len(u.events) > 0 {
		w.outage = nil
		w.events = u.events
		w.positionAfterEvents = u.position
		return nil
	}
	w.position = u.position
	switch u.kind {
	case interrupted:
		w.outage = u.err
		w.outageDue = time.Now().Add(w.feed.client.patience())
	case synced:
		w.outage = nil
		if w.reportsSynced {
			w.events = []Event{{Kind: EventSynced}}
			w.positionAfterEvents = u.position
		}
	case reset:
		w.outage = nil
		const message = "the watch has missed changes that the cluster no longer has; forget all records"
		return newError(ErrWatchReset, transport.PreconditionFailed, message)
	}
	return nil
}

// Events iterates over the results of [Watcher.Next]. It ends after the error that has ended the watch, so a watch that has
// stopped never looks idle or complete. Leaving the loop does not close the watch.
func (w *Watcher) Events() iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		for {
			event, err := w.Next(context.Background())
			if !yield(event, err) || w.hasEnded {
				return
			}
		}
	}
}

// Position returns the position after the events that you have read, for [WithPosition]. Events arrive in groups. In the
// middle of one, this is still the position before it, so a watch that continues there repeats some events.
func (w *Watcher) Position() []byte {
	return bytes.Clone(w.position)
}

// Close ends the watch.
func (w *Watcher) Close() {
	w.feed.cancel(closed("watch"))
}
