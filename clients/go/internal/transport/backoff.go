package transport

import (
	"context"
	"time"

	"github.com/cenkalti/backoff/v7"
)

// Backoff calculates pauses that double with each failure.
type Backoff = backoff.ExponentialBackOff

// NewBackoff returns random pauses, so that clients that have failed together don't retry together. They are between
// half of their limit and the limit, which starts at first and grows to longest.
func NewBackoff(first, longest time.Duration) Backoff {
	return Backoff{InitialInterval: first * 3 / 4, MaxInterval: longest * 3 / 4, RandomizationFactor: 1.0 / 3, Multiplier: 2}
}

// NewRetryBackoff returns the pauses between rounds of attempts. The first are much shorter than an election, but a few
// of them together outlast it.
func NewRetryBackoff() Backoff {
	return NewBackoff(20*time.Millisecond, 800*time.Millisecond)
}

// Sleep pauses, and returns false if the context ends first.
func Sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-time.After(pause):
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}
