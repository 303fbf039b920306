package transport

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"
)

const (
	// While other nodes are left, an attempt gets its share of the remaining time, within these limits. The upper one
	// doubles whenever an attempt has used it up, because the cluster may just be slow.
	minAttempt = 500 * time.Millisecond
	maxAttempt = 2 * time.Second

	// minLastRound is the time that a round needs to be worth starting. A later write would only end in doubt.
	minLastRound = 100 * time.Millisecond
)

// route says which node a call tries first. The zero value stands for any node.
type route struct {
	toLeader bool
	hash     uint64
	// isSpread says whether the call is a read that other nodes can serve, too. It then goes to a replica of the hash near.
	isSpread bool
	near     uint64
}

func toLeaderOf(hash uint64) route {
	return route{toLeader: true, hash: hash}
}

// call chooses the node and the time for each attempt. A round starts with the leader, and continues with all other
// healthy nodes. There is a pause between rounds.
type call struct {
	pool     *Pool
	ctx      context.Context
	deadline time.Time

	// tried contains the nodes that have failed in this round.
	tried      []*node
	pauses     Backoff
	maxAttempt time.Duration
	// patience is how much silence an attempt accepts. It doubles with each timeout, because on a slow connection, a large
	// request also delays the check.
	patience time.Duration
	// isSlow says whether a healthy node may need seconds for the call, so that a shorter attempt would never succeed.
	isSlow bool
	// failure best explains why the call has not succeeded yet.
	failure *Error
}

// attempt is the turn of one node.
type attempt struct {
	route
	node     *node
	cluster  *cluster
	started  time.Time
	deadline time.Time
	patience time.Duration
	// leader is the one in the routing table when the attempt started, or nil.
	leader *node
}

// Deadline returns when a call that starts now has to end.
func (p *Pool) Deadline(ctx context.Context) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		return deadline
	}
	return time.Now().Add(p.config.Timeout)
}

func (p *Pool) newCall(ctx context.Context, deadline time.Time) *call {
	return &call{pool: p, ctx: ctx, deadline: deadline, pauses: NewRetryBackoff(), maxAttempt: maxAttempt, patience: maxSilence}
}

// next returns the next attempt. If there is none, it returns an error that assumes that nothing was written.
func (c *call) next(to route) (attempt, *Error) {
	for {
		own, err := c.awaitCluster()
		if err != nil {
			return attempt{}, err
		}
		var leader *node
		if to.toLeader {
			leader = own.leaderOf(to.hash)
		}
		first := leader
		if leader != nil && to.isSpread && c.failure == nil {
			first = cmp.Or(own.readerOf(to.near), leader)
		}
		if n := c.choose(first); n != nil {
			n.noteRequest()
			now := time.Now()
			deadline := now.Add(c.timeFor(n, now))
			return attempt{route: to, node: n, cluster: own, started: now, deadline: deadline, patience: c.patience, leader: leader}, nil
		}
		// No node has served the call, so the cluster may have been replaced, or have new addresses.
		c.pool.discover()
		c.pause()
	}
}

// awaitCluster returns the client's cluster, unless the call is over.
func (c *call) awaitCluster() (*cluster, *Error) {
	for {
		if cause := c.interruption(); cause != nil {
			return nil, c.giveUp(cause)
		}
		if own := c.pool.cluster.Load(); own != nil {
			return own, checkPin(c.ctx, own)
		}
		if s := c.pool.discover(); c.wait(s.done, c.deadline) && s.err != nil {
			if !IsTemporary(s.err.Reason) {
				return nil, s.err
			}
			c.record(s.err)
			c.pause()
		}
	}
}

// interruption returns why the call is over, or nil.
func (c *call) interruption() error {
	switch {
	case c.pool.ctx.Err() != nil:
		return ErrClosed
	case c.ctx.Err() != nil:
		return ErrorOf(c.ctx)
	case time.Until(c.deadline) <= 0:
		return context.DeadlineExceeded
	}
	return nil
}

func (c *call) giveUp(cause error) *Error {
	switch {
	case cause == ErrClosed:
		return &Error{Reason: Unavailable, Message: "the client is closed", Cause: cause}
	case errors.Is(cause, context.Canceled) && (c.failure == nil || c.failure.isTimeout()):
		return &Error{Reason: Unavailable, Message: cause.Error(), Cause: cause}
	case c.failure == nil:
		message := strings.Join(c.pool.config.Addresses, ",") + ": no response in time"
		return &Error{Reason: DeadlineExceeded, Message: message, Cause: cause}
	}
	return c.failure.withoutEffect().withCause(cause)
}

// choose returns nil at the end of a round.
func (c *call) choose(first *node) *node {
	if first != nil && !slices.Contains(c.tried, first) && first.shouldTry() {
		return first
	}
	if n := c.pool.pick(c.tried); n != nil {
		return n
	}
	if len(c.tried) == 0 {
		return c.pool.fallback()
	}
	return nil
}

// timeFor returns how long an attempt may take, so that a node that hangs leaves time for the others.
func (c *call) timeFor(chosen *node, now time.Time) time.Duration {
	left := c.deadline.Sub(now)
	others, untried := 0, 1
	for _, n := range c.pool.all() {
		if n != chosen && n.isHealthy.Load() {
			others++
			if !slices.Contains(c.tried, n) {
				untried++
			}
		}
	}
	if others == 0 || c.isSlow {
		return left
	}
	return min(left, max(left/time.Duration(untried), minAttempt), c.maxAttempt)
}

// pause waits before the next round.
func (c *call) pause() {
	c.tried = c.tried[:0]
	pause := c.pauses.NextBackOff()
	until := time.Now().Add(pause)
	if c.deadline.Sub(until) < min(pause, minLastRound) {
		until = c.deadline
	}
	c.wait(nil, until)
}

// wait reports whether done was closed in time.
func (c *call) wait(done <-chan struct{}, until time.Time) bool {
	select {
	case <-done:
		return true
	case <-time.After(time.Until(until)):
	case <-c.ctx.Done():
	case <-c.pool.ctx.Done():
	}
	return false
}

// observe updates the health of the node and the routing table after an attempt. err is nil after a success.
func (c *call) observe(a attempt, forwarded hint, err *Error) {
	switch {
	case err == nil || err.isResponse:
		a.node.noteResponse()
		if err != nil && (err.Reason == ShuttingDown || err.Reason == WrongCluster) {
			a.node.fail(err)
		} else {
			a.node.markHealthy()
		}
		if err == nil {
			c.pool.config.Credential.wasAccepted.Store(true)
		}
	case !err.isTimeout():
		a.node.fail(err)
	case time.Since(a.started) < minAttempt:
		// A very short deadline can expire even though the node is healthy. Its silence will show that.
	case a.node.silence() >= minAttempt:
		a.node.fail(err)
		a.node.reconnect()
	case time.Until(a.deadline) <= 0:
		a.node.fail(err)
	}

	switch {
	case !a.toLeader:
	case forwarded.leader != "":
		a.cluster.setLeader(a.hash, c.pool.learn(forwarded.leader))
		if forwarded.epoch > a.cluster.epoch.Load() {
			select {
			case c.pool.newerTopology <- forwarded:
			default:
			}
		}
	case err == nil || err.Reason == PreconditionFailed:
		a.cluster.setLeader(a.hash, a.node)
	}
}

// tryElsewhere ends the turn of a node in this round.
func (c *call) tryElsewhere(a attempt, err *Error) {
	c.tried = append(c.tried, a.node)
	c.pool.avoid(a.node)
	c.record(err)
	if time.Since(a.started) > c.maxAttempt*3/4 {
		c.maxAttempt *= 2
	}
	if err.isTimeout() {
		c.patience = min(2*c.patience, forever)
	}
}

func (c *call) record(err *Error) {
	if c.interruption() == nil {
		c.pool.logRetry(err)
	}
	if c.failure == nil || !err.isTimeout() {
		c.failure = err
	}
}

// read repeats an attempt that has no effect, until it succeeds or fails for good.
func (c *call) read(to route, send func(attempt) (hint, *Error)) *Error {
	for {
		a, err := c.next(to)
		if err != nil {
			return err
		}
		forwarded, err := send(a)
		c.observe(a, forwarded, err)
		if err == nil {
			return nil
		}
		if !IsTemporary(err.Reason) {
			return err.withoutEffect()
		}
		c.tryElsewhere(a, err)
	}
}
