package login

import (
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

func TestOnlySomeUncheckedTokensMayWait(t *testing.T) {
	logins := New(t.Context(), nil, "127.0.0.1:1", "default")
	use := func() error {
		_, _, err := logins.Use(t.Context(), tokenPrefix)
		return err
	}
	logins.waiting.TryAcquire(maxWaiting - 1)
	for range 2 {
		if err := use(); err != rpctypes.ErrGRPCInvalidAuthToken {
			t.Fatalf("with one free place, an empty password gets %v", err)
		}
	}
	logins.waiting.TryAcquire(1)
	if err := use(); err != rpctypes.ErrGRPCRequestTooManyRequests {
		t.Errorf("without a free place, it gets %v", err)
	}
}
