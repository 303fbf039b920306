package rushkv

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"runtime"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
)

// Lock is a lock that this process has acquired. Any number of goroutines can use it.
type Lock struct {
	lease *lease
}

// Lock waits for a lock, which only one holder has at a time, in any goroutine or process. Waiters get it in the order of
// their arrival. Once the client has reached the cluster, only the context limits the wait, also during an outage. If it
// ends, whatever was written is deleted or expires, and the error is [ErrLockTaken] if there was another holder. The
// context has no effect on a lock that was acquired.
//
// The lock is the key name, and its waiters are keys below name/line, so store your data under other names. It is renewed
// in the background, and is free 10 seconds after its holder has died. The option [WithTTL] changes that time; with less,
// the failure of a node can cost you the lock. To elect a leader, publish your address with the option [WithValue].
//
// A process can hang, and continue after it has lost its lock. So let your writes depend on [Lock.Condition], and send
// [Lock.FencingToken] to other resources.
func (c *Client) Lock(ctx context.Context, name string, opts ...LockOption) (*Lock, error) {
	return observe(ctx, c, Call{"lock", name}, func(c *Client) (*Lock, error) { return c.lock(ctx, name, opts, (*waiter).acquire) })
}

// TryLock is like [Client.Lock], but fails with [ErrLockTaken] instead of waiting. It has the deadline of other calls.
func (c *Client) TryLock(ctx context.Context, name string, opts ...LockOption) (*Lock, error) {
	ctx, cancel := c.limit(ctx)
	defer cancel()
	return observe(ctx, c, Call{"lock", name}, func(c *Client) (*Lock, error) { return c.lock(ctx, name, opts, (*waiter).arrive) })
}

func (c *Client) lock(ctx context.Context, name string, opts []LockOption, get func(*waiter, context.Context) (*lease, error)) (*Lock, error) {
	o, errOfOptions := collect("Lock", opts)
	if !o.has(ofValue) {
		o.value = holderID()
	}
	t, err := termsOf(name, o.value, o, never)
	if err := cmp.Or(errOfOptions, err); err != nil {
		return nil, err
	}
	t.hasID = !o.has(ofValue)

	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(c.leases.open, cancel)()
	l, err := get(newWaiter(contender{client: c, terms: t}), waiting)
	if err == nil {
		lock := &Lock{l}
		runtime.AddCleanup(lock, warnIfHeld, l)
		return lock, nil
	}
	if c.leases.open.Err() != nil {
		return nil, closed("client")
	}
	details, ok := errors.AsType[*Error](err)
	if !ok {
		return nil, err
	}
	failure := *details
	failure.cause = cmp.Or(transport.ErrorOf(ctx), failure.cause)
	if failure.kind == ErrOutcomeUnknown {
		// Whatever a put has done is undone.
		failure.kind, failure.Reason = ErrUnavailable, transport.Unavailable
	}
	return nil, &failure
}

// warnIfHeld runs once a Lock is garbage. It does not release the lock, because the goroutine that has acquired it may
// still be at work, and Go can't tell whether it has ended.
func warnIfHeld(l *lease) {
	if l.hold.timeLeft() > 0 {
		l.client.pool.Logger().Warn("a lock was dropped without Unlock, and stays held until the client is closed; use defer", "key", l.key)
	}
}

func holderID() string {
	// The host only helps people to find the holder.
	host, _ := os.Hostname()
	return fmt.Sprintf("%.64s:%d:%s", host, os.Getpid(), rand.Text())
}

// contender tries to acquire a key that must not exist.
type contender struct {
	client *Client
	terms  terms
}

// attempt fails with ErrLockTaken if someone else holds the key, or unless the contender is first in line.
func (c contender) attempt(ctx context.Context, isFirst bool) (*lease, error) {
	record, err := c.client.Get(ctx, c.terms.key)
	switch {
	case errors.Is(err, ErrNotFound) && isFirst:
		return c.create(ctx)
	case errors.Is(err, ErrNotFound):
		return nil, lockTaken("someone else is next in line for the lock %.64q", c.terms.key)
	case err != nil:
		return nil, err
	case c.terms.hasID && string(record.Value) == c.terms.value:
		// An earlier attempt has succeeded, and the nodes had forgotten its request id before it could find out.
		return c.start(ctx, byAdoption(Outcome{ETag: record.ETag, Revision: record.CreateRevision}))
	case record.TTL == 0:
		return nil, lockTaken("the key %.64q never expires, so it may be no lock; its value is %.128q", c.terms.key, record.Value)
	}
	return nil, lockTaken("someone else holds the lock %.64q: %.128q", c.terms.key, record.Value)
}

func (c contender) create(ctx context.Context) (*lease, error) {
	return c.start(ctx, byPut(IfAbsent()))
}

func (c contender) start(ctx context.Context, how claim) (*lease, error) {
	l, err := c.client.acquireLease(ctx, c.terms, how)
	if errors.Is(err, ErrConditionFailed) {
		return nil, lockTaken("someone else holds the lock %.64q", c.terms.key)
	}
	return l, err
}

func lockTaken(format string, args ...any) error {
	return newError(ErrLockTaken, transport.PreconditionFailed, format, args...)
}

// Context returns a context that ends when the lock is released or lost. After a loss, its cause is [ErrLockLost]. Use it for
// the work that the lock protects. A holder that is connected learns of a deletion within a second.
func (l *Lock) Context() context.Context {
	return l.lease.hold.context()
}

// Held reports whether the lock is still held. A lost lock is never held again.
func (l *Lock) Held() bool {
	return l.lease.hold.timeLeft() > 0
}

// FencingToken returns a number that increases with each new holder of the lock. A resource that remembers the largest one
// can reject requests from earlier holders.
func (l *Lock) FencingToken() uint64 {
	return l.lease.first.Revision
}

// Condition returns the condition for a transaction that must only run while this holder has the lock.
func (l *Lock) Condition() Condition {
	return HasETag(l.lease.key, l.lease.first.ETag)
}

// Unlock releases the lock. It fails with [ErrLockLost] if the lock was lost before. You can call it more than once.
//
// If the context ends first, or has ended already, the release continues in the background, and [Client.Close] waits
// for it.
func (l *Lock) Unlock(ctx context.Context) error {
	// After a loss, the key is about to expire, so its deletion is not worth waiting for.
	if l.lease.giveUp(); l.lease.hold.lossCount() == 0 {
		if err := l.lease.release(ctx); !errors.Is(err, ErrConditionFailed) {
			return err
		}
	}
	return newError(ErrLockLost, transport.PreconditionFailed, "the lock %.64q was lost before its release", l.lease.key)
}
