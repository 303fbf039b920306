package transport

import (
	"context"
	"sync/atomic"
	"time"
)

const (
	// After this much silence, a node is skipped and checked. If it is only slow, that lasts for one round trip.
	silenceUntilCheck = 200 * time.Millisecond
	// After this much silence, attempts stop waiting for a node. The other nodes have replaced it as a leader within 1.3 s.
	maxSilence = 1400 * time.Millisecond
	// pollInterval is how often a waiting attempt looks at the silence.
	pollInterval = 50 * time.Millisecond

	// firstCheckPause follows a failure. It is shorter than an election, and doubles with each check.
	firstCheckPause = 250 * time.Millisecond
	// maxCheckPauseInUse is the longest pause while calls would use the node.
	maxCheckPauseInUse = 2 * time.Second
	// maxCheckPause is the longest one otherwise. An idle client may have no route to the node for as long as it runs.
	maxCheckPause = 30 * time.Second
)

// health says whether calls use a node. They skip one that was just learned, has failed, or is silent: it has answered nothing
// since a request. Silence belongs to the node, so it also adds up over calls that are cancelled or have short deadlines.
//
// Each skipped node has a task that checks it until it responds. A client whose nodes are healthy has no such task.
type health struct {
	created time.Time
	// silentSince is when the first request after the last response was started, relative to created. It is 0 if there is none.
	silentSince atomic.Int64
	// isHealthy only changes under the lock of the node.
	isHealthy atomic.Bool
	// stopChecks is set while the task runs, under the same lock.
	stopChecks context.CancelFunc
	// isNeeded brings the next check forward.
	isNeeded chan struct{}
	// isLogged says whether the log says that the node is unavailable.
	isLogged atomic.Bool
}

func (h *health) noteRequest() {
	if h.silentSince.Load() == 0 {
		h.silentSince.Store(max(int64(time.Since(h.created)), 1))
	}
}

func (h *health) noteResponse() {
	h.silentSince.Store(0)
}

// silence returns for how long the node has owed a response, and sent none.
func (h *health) silence() time.Duration {
	if since := h.silentSince.Load(); since != 0 {
		return time.Since(h.created) - time.Duration(since)
	}
	return 0
}

// shouldTry reports whether a call should use the node now. If not, it is checked soon.
func (n *node) shouldTry() bool {
	if n.isHealthy.Load() && n.silence() < silenceUntilCheck {
		return true
	}
	n.skip(0)
	select {
	case n.isNeeded <- struct{}{}:
	default:
	}
	return false
}

// markHealthy records that the node has responded, and serves the client's cluster.
func (n *node) markHealthy() {
	n.noteResponse()
	if !n.isHealthy.Load() {
		n.mu.Lock()
		n.isHealthy.Store(!n.isClosed)
		n.endChecks()
		n.mu.Unlock()
	}
	if n.isLogged.Load() && n.isLogged.Swap(false) {
		n.pool.Logger().Info("node is available again", "node", n.address)
	}
}

// fail makes calls skip the node because one of them has failed.
func (n *node) fail(err *Error) {
	n.skip(firstCheckPause)
	n.logFailure(err)
}

func (n *node) logFailure(err *Error) {
	if n.pool.ctx.Err() == nil && !n.isLogged.Swap(true) {
		n.pool.Logger().Warn("node is unavailable", "node", n.address, "error", err.Message)
	}
}

// skip makes calls skip the node until it has passed a check. The checks start after a pause, unless they are running.
func (n *node) skip(pause time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.isHealthy.Store(false)
	if n.stopChecks == nil && !n.isClosed {
		ctx, stop := context.WithCancel(n.pool.ctx)
		n.stopChecks = stop
		n.pool.Go(func() { n.check(ctx, pause) })
	}
}

// endChecks needs the lock of the node.
func (n *node) endChecks() {
	if n.stopChecks != nil {
		n.stopChecks()
		n.stopChecks = nil
	}
}

// check repeats until the node serves the client's cluster, or the context ends.
func (n *node) check(ctx context.Context, firstPause time.Duration) {
	if !Sleep(ctx, firstPause) {
		return
	}
	pauses := NewBackoff(2*firstCheckPause, maxCheckPause)
	for ctx.Err() == nil {
		started := time.Now()
		identity, err := n.identify(ctx)
		if own := n.pool.cluster.Load(); own != nil && own.id == identity.GetClusterId() {
			n.markHealthy()
			return
		}
		// Only the nodes of calls are logged, since the client may have no route to a learned one.
		if err != nil && ctx.Err() == nil && n.silence() > 0 {
			n.logFailure(err)
		}
		pause := pauses.NextBackOff()
		Sleep(ctx, min(pause, maxCheckPauseInUse)-time.Since(started))
		select {
		case <-time.After(pause - time.Since(started)):
		case <-n.isNeeded:
		case <-ctx.Done():
		}
	}
}

// await reports whether done is closed before the attempt reaches its deadline, is stranded, or is cancelled.
func (a attempt) await(ctx context.Context, done <-chan struct{}) bool {
	timer := time.NewTimer(min(a.deadline.Sub(a.started), silenceUntilCheck))
	defer timer.Stop()
	for polls, isOver := 0, false; !isOver; polls++ {
		select {
		case <-done:
			return true
		case <-ctx.Done():
			isOver = true
		case <-timer.C:
			if polls == 0 && ctx.Err() == nil {
				// The node may have answered another call just before it stopped.
				a.node.noteRequest()
			}
			left := time.Until(a.deadline)
			isOver = left <= 0 || a.isStranded()
			timer.Reset(min(left, pollInterval))
		}
	}
	select {
	case <-done:
		// After a pause of the process, everything is ready at the same time.
		return true
	default:
		return false
	}
}

// isStranded reports whether the attempt is better repeated, because it waits for a node that hangs.
func (a attempt) isStranded() bool {
	hasAlternative := a.node.pool.pick([]*node{a.node}) != nil
	if !a.node.shouldTry() && a.node.silence() >= a.patience && hasAlternative {
		return true
	}
	if a.leader == nil || a.leader == a.node {
		return false
	}
	// A node that has forwarded the call to the old leader keeps waiting for it, even after the election.
	sinceElection := a.leader.silence() - maxSilence
	return sinceElection >= 0 && sinceElection < time.Since(a.started)
}
