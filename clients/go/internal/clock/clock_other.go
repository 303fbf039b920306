//go:build !linux

package clock

import "time"

// Instant is a point in time.
type Instant struct{ at time.Time }

// Now returns the present instant.
func Now() Instant {
	return Instant{time.Now()}
}

// Since returns the time that has passed since start. The wall clock includes a suspension, but can be set back, so the
// longer of the two times counts.
func Since(start Instant) time.Duration {
	return max(time.Since(start.at), time.Since(start.at.Round(0)))
}
