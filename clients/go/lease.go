package rushkv

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/clock"
	"github.com/rushkv/rushkv/clients/go/internal/transport"
)

const (
	// defaultTTL outlasts the failure of a node.
	defaultTTL = 10 * time.Second

	// The shortest and the longest pause after a failed call.
	minLeasePause = 100 * time.Millisecond
	maxLeasePause = 3 * time.Second

	// maxSlowRenewals is how many times a key is renewed after a slow write before the attempt fails.
	maxSlowRenewals = 3

	// watchDelay is when the holder of a lock starts to watch its key. Most locks are released sooner, and so cost no watch.
	watchDelay = 250 * time.Millisecond
)

// recovery says whether a lease that was lost can be held again.
type recovery int

const (
	// never is for locks, whose holder may already know of the loss.
	never recovery = iota
	// byRenewal works if the key still exists, as it can after an outage.
	byRenewal
	// byRewrite also works if the key is gone.
	byRewrite
)

// terms say what a lease writes, and what it does after a loss.
type terms struct {
	key, value string
	ttl        time.Duration
	recovery   recovery
	// hasID says whether the key or the value contains a random id, which nobody else uses.
	hasID bool
}

// lease is a key with a time to live that is renewed in the background. Locks, their tickets and registrations are leases.
//
// One goroutine does everything from the first write to the deletion, so a caller can be cancelled at any moment. Renewals
// and the deletion require the ETag of its own write, so they never affect a value that someone else has set.
type lease struct {
	terms
	client *Client
	hold   hold

	// wanted ends when the key is to be deleted.
	wanted     context.Context
	markUnused context.CancelFunc

	// doubt brings the next renewal forward.
	doubt chan struct{}

	// granted is closed after first or grantErr is set.
	granted  chan struct{}
	first    Outcome
	grantErr error

	// ended is closed after deleteErr is set.
	ended     chan struct{}
	deleteErr error
}

// claim is how a lease gets its key.
type claim func(*lease) (Outcome, error)

// byPut writes the key. It is held if enough of its time to live is left.
func byPut(precondition ...PutOption) claim {
	return func(l *lease) (Outcome, error) {
		startedAt := clock.Now()
		own, err := l.put(precondition)
		if l.hasID && errors.Is(err, ErrOutcomeUnknown) {
			// The nodes have forgotten the request id, but the random id shows whether the put has happened.
			if record, errOfGet := l.client.Get(context.Background(), l.key); errOfGet == nil && string(record.Value) == l.value {
				return byAdoption(Outcome{ETag: record.ETag, Revision: record.CreateRevision})(l)
			}
		}
		if err != nil {
			return own, err
		}
		if l.isRecent(startedAt) {
			l.hold.extend(startedAt)
			return own, nil
		}
		// The key may have expired already, for example if the put was repeated and returned its first outcome.
		return byAdoption(own)(l)
	}
}

// byAdoption takes over a write of this process, once a renewal has confirmed it.
func byAdoption(own Outcome) claim {
	return func(l *lease) (Outcome, error) {
		err := l.confirm(own)
		if err != nil {
			// If this fails, the key expires.
			_ = l.delete(own)
		}
		return own, err
	}
}

// acquireLease returns once the key is held, with at least two thirds of its time to live left.
func (c *Client) acquireLease(ctx context.Context, t terms, start claim) (*lease, error) {
	l := &lease{
		terms:   t,
		client:  c,
		hold:    hold{ttl: t.ttl.Truncate(time.Millisecond), canReturn: t.recovery != never},
		doubt:   make(chan struct{}, 1),
		granted: make(chan struct{}),
		ended:   make(chan struct{}),
	}
	if err := transport.ErrorOf(ctx); err != nil {
		return nil, publicError(&transport.Error{Reason: transport.Unavailable, Message: err.Error(), Cause: err})
	}
	l.hold.onLoss = l.logLoss
	l.wanted, l.markUnused = context.WithCancel(context.Background())
	if !c.leases.add(l) || !c.pool.Go(func() { l.run(start) }) {
		return nil, closed("client")
	}
	select {
	case <-l.granted:
		switch {
		case l.grantErr != nil:
			return nil, l.grantErr
		case l.wanted.Err() != nil:
			return nil, closed("client")
		}
		return l, nil
	case <-ctx.Done():
		l.giveUp()
		err := newError(ErrOutcomeUnknown, transport.OutcomeUnknown, "the context ended before the put of %.64q had a response; the key is deleted again", t.key)
		err.cause = transport.ErrorOf(ctx)
		return nil, err
	}
}

func (l *lease) giveUp() {
	l.hold.release()
	l.markUnused()
}

// release makes the goroutine delete the key, and waits for that. It fails with ErrConditionFailed if the key was gone.
func (l *lease) release(ctx context.Context) error {
	l.giveUp()
	ctx, cancel := l.client.limit(ctx)
	defer cancel()
	select {
	case <-l.ended:
	case <-ctx.Done():
	}
	select {
	case <-l.ended:
		return l.deleteErr
	default:
		err := newError(ErrOutcomeUnknown, transport.OutcomeUnknown, "the deletion of %.64q is not confirmed yet; if it fails, the key expires", l.key)
		err.cause = transport.ErrorOf(ctx)
		return err
	}
}

func (l *lease) run(start claim) {
	defer l.client.leases.remove(l)
	defer close(l.ended)
	l.first, l.grantErr = start(l)
	close(l.granted)
	if l.grantErr != nil {
		return
	}

	own := l.first
	if l.recovery == never {
		l.client.pool.Go(func() { l.watch(l.hold.context(), l.first) })
	}
	l.renewUntilLost(own)
	failures := l.client.newFailureLog("registering a key again")
	for l.recovery == byRewrite && l.wanted.Err() == nil {
		rewritten, err := byPut(IfAbsent())(l)
		failures.record(err)
		if err == nil {
			own = rewritten
			l.renewUntilLost(own)
		} else {
			transport.Sleep(l.wanted, min(max(l.ttl/3, minLeasePause), maxLeasePause))
		}
	}
	if l.hold.hasGone() {
		// The renewal that has found this may have ended after the release began.
		l.deleteErr = newError(ErrConditionFailed, transport.PreconditionFailed, "the key %.64q is gone", l.key)
		return
	}
	// The holder of a lost lock may still be stopping its work, so the key stays until the release or its expiry.
	transport.Sleep(l.wanted, l.ttl)
	l.deleteErr = l.delete(own)
}

// put keeps repeating a write that is in doubt. Only its request id can tell it from another's put of the same value.
func (l *lease) put(precondition []PutOption) (Outcome, error) {
	op := OpPut(l.key, l.value, append(precondition, WithTTL(l.ttl))...)
	if op.err != nil {
		return Outcome{}, op.err
	}
	write, startedAt := l.client.pool.NewWrite(op.asCall()), clock.Now()
	for {
		ctx, cancel := context.WithTimeout(context.Background(), l.client.patience())
		response, err := write.Send(ctx)
		cancel()
		if err == nil {
			return outcomeOf(response), nil
		}
		if !write.IsInDoubt() || !l.pauseIfItMatters(startedAt) {
			return Outcome{}, publicError(err)
		}
	}
}

// confirm renews the key until a response arrives in time.
func (l *lease) confirm(own Outcome) error {
	firstAt := clock.Now()
	for slow := 0; slow < maxSlowRenewals; {
		startedAt := clock.Now()
		switch err := l.touch(context.Background(), own, l.client.patience()); {
		case err == nil && l.isRecent(startedAt):
			l.hold.extend(startedAt)
			return nil
		case err == nil:
			slow++
		case !isTemporary(err) || !l.pauseIfItMatters(firstAt):
			return err
		}
	}
	const format = "renewing %.64q takes longer than a third of its time to live of %v; choose a longer time"
	return newError(ErrUnavailable, transport.ClusterRefused, format, l.key, l.ttl)
}

// renewUntilLost also returns when the key is no longer wanted.
func (l *lease) renewUntilLost(own Outcome) {
	third := l.ttl / 3
	failures := l.client.newFailureLog("renewing a lock or a registration")
	// Renew the key after a third of its time to live, so that there is enough time to retry.
	for l.timeToRenew() > 0 && l.awaitRenewal(max(l.hold.timeLeft()-2*third, min(minLeasePause, third))) {
		startedAt := clock.Now()
		err := l.touch(l.wanted, own, min(l.timeToRenew(), defaultTimeout))
		failures.record(err)
		switch {
		case err == nil:
			l.hold.extend(startedAt)
		case errors.Is(err, ErrConditionFailed):
			l.hold.markGone()
		case !isTemporary(err):
			// Even a revoked permission may be restored before the key expires.
			transport.Sleep(l.wanted, min(l.ttl/10, maxLeasePause))
		}
	}
}

// awaitRenewal returns false if the key is no longer wanted.
func (l *lease) awaitRenewal(pause time.Duration) bool {
	select {
	case <-time.After(pause):
	case <-l.doubt:
	case <-l.wanted.Done():
	}
	return l.wanted.Err() == nil
}

// watch asks for a renewal whenever the key seems to have changed. Only that decides, because a watch can show an older state.
func (l *lease) watch(held context.Context, own Outcome) {
	if !transport.Sleep(held, watchDelay) {
		return
	}
	select {
	case l.client.leases.watches <- struct{}{}:
		defer func() { <-l.client.leases.watches }()
	case <-held.Done():
		return
	}
	changes, err := l.client.startFeed(held, Key(l.key), options{given: ofKeysOnly}, l.client.newFailureLog("watching a lock"))
	if err != nil {
		return
	}
	isOwn := false
	for u := range changes.updates {
		switch {
		case len(u.events) > 0:
			last := u.events[len(u.events)-1]
			isOwn = last.Kind == EventPut && last.ETag == own.ETag
		case u.kind == reset:
			isOwn = false
		case u.kind != synced:
			continue
		}
		if !isOwn {
			select {
			case l.doubt <- struct{}{}:
			default:
			}
		}
	}
}

func (l *lease) logLoss(isGone bool) {
	cause := "no renewal succeeded in time"
	if isGone {
		cause = "its key was deleted or overwritten, or has expired"
	}
	switch l.recovery {
	case never:
		l.client.pool.Logger().Warn("lock was lost", "key", l.key, "cause", cause)
	case byRewrite:
		l.client.pool.Logger().Warn("registration was lost", "key", l.key, "cause", cause)
	}
}

// timeToRenew returns for how long a renewal can still be of use.
func (l *lease) timeToRenew() time.Duration {
	if l.recovery == never || l.hold.hasGone() {
		return l.hold.timeLeft()
	}
	return l.ttl
}

// isRecent reports whether a write that was started at this time leaves at least two thirds of the time to live.
func (l *lease) isRecent(startedAt clock.Instant) bool {
	return clock.Since(startedAt) <= l.ttl/3
}

// pauseIfItMatters returns true after a pause if anyone still wants the key, or would have to wait for it to expire.
func (l *lease) pauseIfItMatters(writtenAt clock.Instant) bool {
	matters := l.wanted.Err() == nil || clock.Since(writtenAt) < l.ttl
	return matters && transport.Sleep(l.client.pool.Context(), minLeasePause)
}

func (l *lease) touch(ctx context.Context, own Outcome, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_, err := l.client.Touch(ctx, l.key, l.ttl, IfETag(own.ETag))
	return err
}

// delete keeps trying for as long as others would have to wait for the key to expire.
func (l *lease) delete(own Outcome) error {
	ctx, cancel := context.WithTimeout(context.Background(), max(l.client.patience(), l.ttl))
	defer cancel()
	_, err := l.client.Delete(ctx, l.key, IfETag(own.ETag))
	return err
}

// termsOf checks the arguments of a lease. Otherwise, a wrong one would only show once a lock is free.
func termsOf(key, value string, o options, r recovery) (terms, error) {
	return terms{key: key, value: value, ttl: cmp.Or(o.ttl, defaultTTL), recovery: r}, cmp.Or(checkKey(key), checkValue(value))
}
