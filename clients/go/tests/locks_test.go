package tests

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

func TestWorkUnderALostLockSaysWhyItFails(t *testing.T) {
	_, kv := startAndConnect(t, 1)
	lock := must(kv.Lock(t.Context(), "lock"))
	watcher := must(kv.Watch(lock.Context(), rushkv.Key("none")))
	protected := func(tx *rushkv.Tx) error {
		tx.Require(lock.Condition())
		tx.Add("counter", 1)
		return nil
	}
	wantError(t, kv.Transact(t.Context(), protected), nil)

	must(kv.Delete(t.Context(), "lock"))
	wantError(t, kv.Transact(t.Context(), protected), rushkv.ErrConditionFailed)
	wantError(t, errOf(watcher.Next(t.Context())), context.Canceled, rushkv.ErrLockLost)
	err := errOf(kv.Add(lock.Context(), "counter", 1))
	wantError(t, err, context.Canceled, rushkv.ErrLockLost)
	if errors.Is(err, rushkv.ErrUnavailable) || must(kv.Add(t.Context(), "counter", 0)) != 1 {
		t.Errorf("the error is %v, or the counter has changed", err)
	}
}

func TestADroppedLockIsReported(t *testing.T) {
	log := must(os.Create(filepath.Join(t.TempDir(), "log")))
	kv := must(rushkv.New(rushkv.Config{URL: startCluster(t, 1).URL(), Logger: slog.New(slog.NewTextHandler(log, nil))}))
	t.Cleanup(func() { wantError(t, errors.Join(kv.Close(), log.Close()), nil) })
	wantError(t, must(kv.Lock(t.Context(), "released")).Unlock(t.Context()), nil)
	must(kv.Lock(t.Context(), "forgotten"))
	await(t, "the warning", func() bool {
		runtime.GC()
		return strings.Contains(string(must(os.ReadFile(log.Name()))), "key=forgotten")
	})
	if text := string(must(os.ReadFile(log.Name()))); strings.Contains(text, "key=released") {
		t.Error(text)
	}
}

func TestALockDoesNotWaitForEverAtAWrongAddress(t *testing.T) {
	cluster := startCluster(t, 1)
	kv := connect(t, "rushkv://"+cluster.URL(), time.Second)
	wantError(t, errOf(kv.Lock(t.Context(), "lock")), rushkv.ErrUnavailable)
}

func TestARegistrationThatIsClosedWhileItReturnsLeavesNoKey(t *testing.T) {
	_, kv := startAndConnect(t, 1)
	registration := must(kv.Register(t.Context(), "k", "", rushkv.WithTTL(15*time.Second)))
	lost := registration.Lost()
	must(kv.Delete(t.Context(), "k"))
	<-lost
	wantError(t, registration.Close(t.Context()), nil)
	wantError(t, errOf(kv.Get(t.Context(), "k")), rushkv.ErrNotFound)
}
