package rushkv

import (
	"context"
	"errors"
	"math"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/keyhash"
	"github.com/rushkv/rushkv/clients/go/internal/transport"
)

const (
	// linePause is the pause after a failed attempt, and between reads of the watched key. The reads are needed because the
	// event for an expiry can be late.
	linePause = 250 * time.Millisecond
	// maxTicketTTL is how long a waiter that has died can block the line.
	maxTicketTTL = 8 * time.Second
	// maxTicketIDBytes is the room that the line leaves for the id in the key of a ticket.
	maxTicketIDBytes = 128
	// keysAtArrival is how many keys show whether anyone waits. One is not enough, because it may not be a ticket.
	keysAtArrival = 16
	// leaveTimeout is how long a waiter that gives up waits for the deletion of its ticket.
	leaveTimeout = 300 * time.Millisecond
)

// waiter stands in the line for a lock, as docs/reference/client-protocol.md describes. The line only decides who tries next,
// so a fault here can make a lock unfair, but can't give it two holders.
//
// Each waiter holds a ticket, and watches the ticket before it. The first one watches the lock.
type waiter struct {
	contender
	// line is the prefix of the tickets, or empty if the lock has no line.
	line string
	id   string
	// ticket is nil until the waiter has joined the line.
	ticket *lease
	// foreign contains the keys in the line that were no tickets at the last read. Such a key would otherwise look like one
	// during its last seconds, and a series of them could block the line for ever.
	foreign map[string]bool
}

func newWaiter(c contender) *waiter {
	return &waiter{contender: c, line: lineOf(c.terms.key), id: holderID()}
}

// lineOf returns a prefix that starts with the name, so that the same rights cover it. A name that leaves no room for a whole
// tag or for an id has no line.
func lineOf(name string) string {
	line := name + "/line{" + string(keyhash.Tag([]byte(name))) + "}/"
	hasTag := string(keyhash.Tag([]byte(line))) != line
	if !hasTag || len(line)+maxTicketIDBytes > maxKeyBytes {
		return ""
	}
	return line
}

// arrive makes the first attempt, which only takes a lock that nobody waits for.
func (w *waiter) arrive(ctx context.Context) (*lease, error) {
	tickets, err := w.tickets(ctx, keysAtArrival)
	if err != nil {
		return nil, err
	}
	return w.attempt(ctx, len(tickets) == 0)
}

func (w *waiter) acquire(ctx context.Context) (*lease, error) {
	lock, err := w.arrive(ctx)
	if !w.client.pool.HasCluster() {
		// A wrong address or CA must not look like a long wait.
		return lock, err
	}
	for err != nil && ctx.Err() == nil && (errors.Is(err, ErrLockTaken) || isTemporary(err)) {
		previous := err
		if errors.Is(err, ErrLockTaken) {
			lock, err = w.attemptInTurn(ctx)
		} else if transport.Sleep(ctx, linePause) {
			// After an unknown outcome, this finds out whether the lock is already held.
			lock, err = w.attempt(ctx, false)
		}
		if deadline, ok := ctx.Deadline(); err != nil && (ctx.Err() != nil || ok && time.Until(deadline) <= 0) {
			// The end of the wait is not the reason for it.
			<-ctx.Done()
			err = previous
		}
	}

	if w.ticket != nil {
		w.ticket.giveUp()
		if err != nil {
			// The caller's next attempt would otherwise wait behind this ticket. If the deletion fails, the ticket expires.
			leaving, cancel := context.WithTimeout(context.Background(), leaveTimeout)
			defer cancel()
			_ = w.ticket.release(leaving)
		}
	}
	return lock, err
}

func (w *waiter) attemptInTurn(ctx context.Context) (*lease, error) {
	if err := w.join(ctx); err != nil {
		return nil, err
	}
	isTurn, err := w.awaitTurn(ctx)
	switch {
	case err != nil:
		return nil, err
	case !isTurn:
		return w.attempt(ctx, false)
	}
	lock, err := w.create(ctx)
	if errors.Is(err, ErrLockTaken) {
		return w.attempt(ctx, true)
	}
	return lock, err
}

func (w *waiter) hasTicket() bool {
	return w.ticket != nil && !w.ticket.hold.hasGone()
}

// join takes a ticket, unless the waiter still has one.
func (w *waiter) join(ctx context.Context) error {
	if w.line == "" || w.hasTicket() {
		return nil
	}
	// A ticket protects nothing, so it keeps its place during an outage.
	t := terms{key: w.line + w.id, ttl: min(w.terms.ttl, maxTicketTTL), recovery: byRenewal, hasID: true}
	var err error
	w.ticket, err = contender{client: w.client, terms: t}.attempt(ctx, true)
	if errors.Is(err, ErrLockTaken) || reasonOf(err) == transport.ClusterRefused {
		// Writes are too slow to keep a ticket, but may be fast enough for the lock.
		return nil
	}
	return err
}

func hasTTLOfTicket(record Record) bool {
	return record.TTL > 0 && record.TTL <= maxTicketTTL
}

// tickets reads the line. Anyone with the right can put other keys there. These are ignored, and so is a line that is too large.
func (w *waiter) tickets(ctx context.Context, limit int) ([]Record, error) {
	if w.line == "" {
		return nil, nil
	}
	response, err := w.client.Txn(ctx).Then(OpScan(Prefix(w.line), WithLimit(limit), WithKeysOnly())).Commit()
	if err != nil && reasonOf(err) != transport.TooLarge {
		return nil, err
	}
	if len(response.Results) == 0 || len(response.Results[0].Records) == maxTxnReads {
		return nil, nil
	}
	var tickets []Record
	foreign := map[string]bool{}
	for _, record := range response.Results[0].Records {
		if hasTTLOfTicket(record) && !w.foreign[record.Key] {
			tickets = append(tickets, record)
		} else {
			foreign[record.Key] = true
		}
	}
	w.foreign = foreign
	return tickets, nil
}

// awaitTurn returns true when the waiter is the first and the lock is free, and false if it has to join the line again.
func (w *waiter) awaitTurn(ctx context.Context) (bool, error) {
	var own uint64 = math.MaxUint64
	if w.ticket != nil {
		own = w.ticket.first.Revision
	}
	// A waiter that has lost its ticket creates the same key again, at the end of the line.
	isAhead := func(ticket Record) bool { return ticket.CreateRevision < own && hasTTLOfTicket(ticket) }
	for {
		tickets, err := w.tickets(ctx, maxTxnReads)
		if err != nil {
			return false, err
		}
		var previous Record
		for _, ticket := range tickets {
			if isAhead(ticket) && ticket.CreateRevision > previous.CreateRevision {
				previous = ticket
			}
		}
		if previous.Key == "" {
			return true, w.awaitGone(ctx, w.terms.key, func(Record) bool { return true })
		}
		if err := w.awaitGone(ctx, previous.Key, isAhead); err != nil || !w.hasTicket() {
			return false, err
		}
	}
}

// awaitGone waits until a key has no record that blocks the waiter. Only the reads decide; the watch just ends their pauses.
func (w *waiter) awaitGone(ctx context.Context, key string, blocks func(Record) bool) error {
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	changes, err := w.client.startFeed(watching, Key(key), options{given: ofKeysOnly}, nil)
	if err != nil {
		return err
	}
	updates := changes.updates
	for {
		record, err := w.client.Get(ctx, key)
		if errors.Is(err, ErrNotFound) || err == nil && !blocks(record) {
			return nil
		}
		if err != nil {
			return err
		}
		select {
		case _, ok := <-updates:
			if !ok {
				// The reads report any problem that matters.
				updates = nil
			}
		case <-time.After(linePause):
		case <-ctx.Done():
		}
	}
}
