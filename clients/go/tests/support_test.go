// Package tests uses the library as an application does, with real nodes. Each test fails if it leaves a goroutine.
package tests

import (
	"context"
	"errors"
	"testing"
	"time"

	"go.uber.org/goleak"

	rushkv "github.com/rushkv/rushkv/clients/go"
	"github.com/rushkv/rushkv/clients/go/internal/testcluster"
)

// patience outlasts any fault, also on a busy machine.
const patience = 2 * time.Minute

func startCluster(t *testing.T, size int) *testcluster.Cluster {
	t.Helper()
	// This runs after the clients of the test are closed.
	t.Cleanup(func() { goleak.VerifyNone(t) })
	cluster := must(testcluster.Start(size))
	t.Cleanup(cluster.Close)
	return cluster
}

func connect(t *testing.T, url string, timeout time.Duration) *rushkv.Client {
	kv := must(rushkv.New(rushkv.Config{URL: url, Timeout: timeout}))
	t.Cleanup(func() { kv.Close() })
	return kv
}

func startAndConnect(t *testing.T, size int) (*testcluster.Cluster, *rushkv.Client) {
	cluster := startCluster(t, size)
	return cluster, connect(t, cluster.URL(), patience)
}

func within(t *testing.T, timeout time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return ctx
}

// must panics, because it has no test to fail. The cleanup of the test still runs.
func must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

func errOf[T any](_ T, err error) error {
	return err
}

// wantError with a nil kind expects a success.
func wantError(t *testing.T, err error, kinds ...error) {
	t.Helper()
	for _, kind := range kinds {
		if !errors.Is(err, kind) {
			t.Fatalf("got the error %v, want %v", err, kind)
		}
	}
}

func await(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !holds(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out: %s", what)
		}
	}
}
