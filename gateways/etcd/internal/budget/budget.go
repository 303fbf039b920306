// Package budget limits the memory of the requests that are being evaluated, and of their results.
package budget

import (
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const totalBytes = 512 << 20

var (
	// ErrTooLarge means that a call needs more than the whole budget.
	ErrTooLarge = status.Errorf(codes.ResourceExhausted,
		"rushkv-etcd: the response needs more than %d MiB; set a limit, or use a smaller range", totalBytes>>20)
	// ErrBusy means that other calls use too much of the budget.
	ErrBusy = rpctypes.ErrGRPCRequestTooManyRequests
)

// Budget is shared by all calls of a gateway.
type Budget struct {
	bytes *semaphore.Weighted
}

// New returns an unused budget.
func New() Budget {
	return Budget{semaphore.NewWeighted(totalBytes)}
}

// Meter returns the counter for one call. Its first bytes are free, so that large calls can't block small ones.
func (b Budget) Meter(freeBytes int) *Meter {
	return &Meter{budget: b, freeBytes: freeBytes}
}

// Meter counts the memory of one call. Only one goroutine at a time may use it.
type Meter struct {
	budget    Budget
	freeBytes int
	usedBytes int
}

// Reserve never waits, because two calls that each hold a part could wait for one another.
func (m *Meter) Reserve(bytes int) error {
	if m.usedBytes+bytes > totalBytes {
		return ErrTooLarge
	}
	if needed := m.charge(m.usedBytes+bytes) - m.charge(m.usedBytes); needed > 0 && !m.budget.bytes.TryAcquire(needed) {
		return ErrBusy
	}
	m.usedBytes += bytes
	return nil
}

// Release returns all bytes. The meter can then be used again.
func (m *Meter) Release() {
	if charged := m.charge(m.usedBytes); charged > 0 {
		m.budget.bytes.Release(charged)
	}
	m.usedBytes = 0
}

func (m *Meter) charge(usedBytes int) int64 {
	return int64(max(usedBytes-m.freeBytes, 0))
}
