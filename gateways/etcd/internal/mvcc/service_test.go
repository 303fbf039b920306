package mvcc

import (
	"testing"
	"time"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

func TestNoLeaseRunsOutBeforeAllTimersAreRestarted(t *testing.T) {
	m := newMemory(t)
	const count = restartedTimers + 1
	for lease := int64(1); lease <= count; lease++ {
		m.apply(func(b *Batch) error { return errOf(b.Grant(lease, 60)) })
		delete(m.records, layout.TimerKey(lease))
	}
	expire := func(b *Batch) error { return b.Expire(count) }
	revive := func(lease int64) (ttl time.Duration) {
		m.apply(func(b *Batch) (err error) {
			ttl, err = b.Revive(lease)
			return err
		})
		return ttl
	}

	for isDone := false; !isDone; {
		if err := m.batch().Apply(unlimited, expire); err != ErrOutage || revive(1) != time.Minute {
			t.Fatalf("during the restart, an expiry has returned %v, or a renewal has failed", err)
		}
		m.apply(func(b *Batch) (err error) {
			isDone, err = b.RestartTimers(time.Second)
			return err
		})
	}
	if m.apply(expire); m.records[layout.LeaseKey(count)] == nil {
		t.Fatal("the last lease has no timer")
	}
	delete(m.records, layout.TimerKey(count))
	if revive(count) != 0 {
		t.Error("a lease that has run out was renewed")
	}
	if m.apply(expire); m.records[layout.LeaseKey(count)] != nil {
		t.Error("a lease that has run out was not revoked")
	}
}
