package transport

import (
	"testing"
	"testing/synctest"
	"time"
)

// twoNodes returns healthy nodes that never pass a check, because no connection to them can be created.
func twoNodes(t *testing.T) (first, second *node) {
	p := NewPool(Config{Credential: FixedToken("")})
	t.Cleanup(p.Close)
	first, second = newNode(p, endpoint{address: "a"}, false), newNode(p, endpoint{address: "b"}, false)
	p.nodes.Store(&[]*node{first, second})
	first.markHealthy()
	second.markHealthy()
	return first, second
}

// wantWait makes an attempt that gets no response, and has a deadline of a minute.
func wantWait(t *testing.T, at, leader *node, want time.Duration) {
	t.Helper()
	now := time.Now()
	at.noteRequest()
	attempt{node: at, leader: leader, started: now, deadline: now.Add(time.Minute), patience: maxSilence}.await(t.Context(), nil)
	if waited := time.Since(now); waited < want || waited > want+pollInterval {
		t.Errorf("the attempt has waited for %v, not %v", waited, want)
	}
}

func TestSilenceAddsUpOverShortCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		silent, idle := twoNodes(t)
		for range 5 {
			silent.noteRequest()
			time.Sleep(silenceUntilCheck / 4)
		}
		if silent.shouldTry() || !idle.shouldTry() {
			t.Error("calls should skip only the node that has had requests")
		}
	})
}

func TestAnAttemptLeavesASilentNodeOnlyForAHealthyOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		silent, other := twoNodes(t)
		wantWait(t, silent, silent, maxSilence)
		other.skip(0)
		wantWait(t, silent, silent, time.Minute)
		time.AfterFunc(time.Second, other.markHealthy)
		wantWait(t, silent, silent, time.Second)
	})
}

func TestOnlyAnAttemptThatWasForwardedBeforeTheElectionIsRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		leader, other := twoNodes(t)
		leader.noteRequest()
		time.Sleep(time.Second)
		wantWait(t, other, leader, maxSilence-time.Second)
		wantWait(t, other, leader, time.Minute)
	})
}
