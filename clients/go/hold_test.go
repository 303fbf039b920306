package rushkv

import (
	"context"
	"testing"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/clock"
)

func TestALateRenewalOnlyRevivesWhatCanReturn(t *testing.T) {
	for _, canReturn := range []bool{false, true} {
		h := &hold{ttl: 200 * time.Millisecond, canReturn: canReturn}
		h.extend(clock.Now())
		first := h.context()
		<-first.Done()

		h.mu.Lock()
		h.ttl = time.Hour
		h.mu.Unlock()
		h.extend(clock.Now())
		if isHeld := h.timeLeft() > 0; isHeld != canReturn || h.lossCount() != 1 || context.Cause(first) != ErrLockLost {
			t.Errorf("canReturn %v: held %v, %d losses, cause %v", canReturn, isHeld, h.lossCount(), context.Cause(first))
		}
		h.release()
	}
}

func TestAReleaseIsNoLoss(t *testing.T) {
	h := &hold{ttl: time.Hour, canReturn: true}
	h.extend(clock.Now())
	if left := h.timeLeft(); left > time.Hour*99/100 || left < time.Hour/2 {
		t.Errorf("%v are left", left)
	}
	h.release()
	h.extend(clock.Now())
	if h.timeLeft() != 0 || h.lossCount() != 0 || context.Cause(h.context()) != context.Canceled {
		t.Errorf("%v left, %d losses, cause %v", h.timeLeft(), h.lossCount(), context.Cause(h.context()))
	}
}
