package tests

import (
	"context"
	"errors"
	"runtime"
	"testing"
	"time"

	"go.uber.org/goleak"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

// useEverything returns a channel with the errors of the three calls that it leaves waiting.
func useEverything(t *testing.T, kv *rushkv.Client) <-chan error {
	ctx := context.Background()
	must(kv.Lock(ctx, "lock", rushkv.WithTTL(time.Hour)))
	must(kv.Register(ctx, "registration", "", rushkv.WithTTL(time.Hour)))
	live := must(kv.LiveMap(ctx, rushkv.Prefix("none")))
	watcher := must(kv.Watch(ctx, rushkv.Prefix("none")))
	// Nobody reads this one.
	must(kv.Watch(ctx, rushkv.Key("counter")))
	for range 50 {
		must(kv.Add(ctx, "counter", 1))
	}

	ended := make(chan error, 3)
	go func() { ended <- errOf(kv.Lock(ctx, "lock")) }()
	go func() {
		var last error
		for _, last = range watcher.Events() {
		}
		ended <- last
	}()
	go func() {
		for changed := live.Changed(); !errors.Is(live.Err(), rushkv.ErrClosed); changed = live.Changed() {
			<-changed
		}
		ended <- live.Err()
	}()
	await(t, "the waiter has a ticket", func() bool { return len(keysOf(t, kv, rushkv.Prefix("lock/"))) == 1 })
	return ended
}

func TestCloseReleasesAllKeysAndLeavesNoGoroutine(t *testing.T) {
	cluster, kv := startAndConnect(t, 3)
	ended := useEverything(t, kv)
	wantError(t, kv.Close(), nil)
	for range cap(ended) {
		wantError(t, <-ended, rushkv.ErrClosed)
	}
	goleak.VerifyNone(t)

	wantError(t, kv.Close(), nil)
	ctx := t.Context()
	for _, err := range []error{
		errOf(kv.Put(ctx, "k", "")), errOf(kv.GetMany(ctx, "k")), errOf(kv.Watch(ctx, rushkv.Keys{})),
		errOf(kv.Lock(ctx, "k")), errOf(kv.Register(ctx, "k", "")),
	} {
		wantError(t, err, rushkv.ErrClosed)
	}
	if left := keysOf(t, connect(t, cluster.URL(), patience), rushkv.Keys{}); len(left) != 1 {
		t.Errorf("the keys %q are left, want only the counter", left)
	}
}

func TestCloseEndsInTimeIfTheClusterHangs(t *testing.T) {
	const timeout = 10 * time.Second
	cluster := startCluster(t, 1)
	kv := connect(t, cluster.URL(), timeout)
	ended := useEverything(t, kv)
	wantError(t, cluster.Nodes[0].Pause(), nil)
	started := time.Now()
	wantError(t, kv.Close(), rushkv.ErrOutcomeUnknown)
	if took := time.Since(started); took > 2*timeout {
		t.Errorf("Close took %v", took)
	}
	for range cap(ended) {
		wantError(t, <-ended, rushkv.ErrClosed)
	}
	goleak.VerifyNone(t)
}

func TestAnOpenClientKeepsNoGoroutinesOfFinishedWork(t *testing.T) {
	_, kv := startAndConnect(t, 1)
	must(kv.Put(t.Context(), "k", ""))
	before := runtime.NumGoroutine()
	for range 50 {
		ctx, cancel := context.WithCancel(t.Context())
		must(kv.Watch(ctx, rushkv.Keys{}))
		must(kv.LiveMap(ctx, rushkv.Keys{}))
		cancel()
		for range kv.Scan(t.Context(), rushkv.Keys{}) {
			break
		}
		// This lock is lost, and never released.
		lock := must(kv.Lock(t.Context(), "lock", rushkv.WithTTL(5*time.Second)))
		wantError(t, errOf(kv.TryLock(t.Context(), "lock")), rushkv.ErrLockTaken)
		must(kv.Delete(t.Context(), "lock"))
		defer func() { wantError(t, lock.Unlock(t.Context()), rushkv.ErrLockLost) }()
	}
	await(t, "the goroutines have ended", func() bool { return runtime.NumGoroutine() < before+20 })
}
