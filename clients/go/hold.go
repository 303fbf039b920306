package rushkv

import (
	"context"
	"sync"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/clock"
)

// holdCheckInterval is the longest time until a process notices that it has lost a key while the machine was suspended. Go's
// timers do not count that time.
const holdCheckInterval = 200 * time.Millisecond

// hold decides whether this process holds a key with a time to live. It uses no network.
type hold struct {
	ttl time.Duration
	// canReturn says whether the key can be held again after a loss.
	canReturn bool
	// onLoss runs in a goroutine of its own, unless it is nil.
	onLoss func(isGone bool)

	mu sync.Mutex
	// period lasts while the key is held without interruption. It is nil before the first write.
	period    context.Context
	endPeriod context.CancelCauseFunc
	// renewedAt is when the last successful call was started.
	renewedAt clock.Instant
	losses    int
	// isGone says whether a renewal has found that the key was deleted or overwritten.
	isGone     bool
	isReleased bool
}

// extend records a successful write or renewal.
func (h *hold) extend(startedAt clock.Instant) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.isGone = false
	// The check and the change are one step, so that a lock that anyone has seen as lost stays lost.
	if h.checkTime() == 0 {
		if h.period != nil && (h.isReleased || !h.canReturn) {
			return
		}
		h.period, h.endPeriod = context.WithCancelCause(context.Background())
		if h.isReleased {
			h.endPeriod(nil)
		}
		h.watchTime(h.period, 0)
	}
	h.renewedAt = startedAt
}

// checkTime returns the time that is left, and ends the period if there is none. The caller holds the mutex.
func (h *hold) checkTime() time.Duration {
	if h.period == nil || h.period.Err() != nil {
		return 0
	}
	// The end is 1 % early, because the clock of the partition's leader may run a little faster.
	left := h.ttl - h.ttl/100 - clock.Since(h.renewedAt)
	if left <= 0 || h.isGone {
		h.losses++
		h.endPeriod(ErrLockLost)
		if h.onLoss != nil {
			go h.onLoss(h.isGone)
		}
		return 0
	}
	return left
}

// watchTime ends a period on time, even if nobody asks.
func (h *hold) watchTime(period context.Context, after time.Duration) {
	time.AfterFunc(after, func() {
		if left := h.timeLeft(); period.Err() == nil {
			h.watchTime(period, min(left, holdCheckInterval))
		}
	})
}

func (h *hold) timeLeft() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.checkTime()
}

func (h *hold) markGone() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.isGone = true
	h.checkTime()
}

func (h *hold) hasGone() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.isGone
}

// release ends the period, which is no loss if there is time left.
func (h *hold) release() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.isReleased = true
	if h.checkTime() > 0 {
		h.endPeriod(nil)
	}
}

func (h *hold) lossCount() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.checkTime()
	return h.losses
}

// context returns the present or the last period.
func (h *hold) context() context.Context {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.checkTime()
	return periodContext{h.period, h}
}

// periodContext reads the clock in Err, because after a pause of the process, the application may run before the timer.
type periodContext struct {
	context.Context
	hold *hold
}

func (c periodContext) Err() error {
	c.hold.timeLeft()
	return c.Context.Err()
}
