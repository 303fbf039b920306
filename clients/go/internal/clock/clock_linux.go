package clock

import (
	"time"

	"golang.org/x/sys/unix"
)

// Instant is a point in time.
type Instant struct{ sinceBoot time.Duration }

// Now returns the present instant.
func Now() Instant {
	var now unix.Timespec
	// This can only fail before Linux 2.6.39, on which Go does not run.
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now)
	return Instant{time.Duration(now.Nano())}
}

// Since returns the time that has passed since start.
func Since(start Instant) time.Duration {
	return Now().sinceBoot - start.sinceBoot
}
