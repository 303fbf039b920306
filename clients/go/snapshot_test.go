package rushkv

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestASnapshotIsRenewedUntilItEnds(t *testing.T) {
	for result, want := range map[error]int32{nil: 6, ErrUnavailable: 6, ErrSnapshotExpired: 1, ErrClosed: 1} {
		synctest.Test(t, func(t *testing.T) {
			var reads atomic.Int32
			ctx, stop := context.WithCancel(t.Context())
			renewSnapshot(ctx, func() error {
				reads.Add(1)
				return result
			})
			time.Sleep(31 * time.Second)
			stop()
			time.Sleep(time.Minute)
			if got := reads.Load(); got != want {
				t.Errorf("%d reads with the result %v, want %d", got, result, want)
			}
		})
	}
}
