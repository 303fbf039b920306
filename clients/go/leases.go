package rushkv

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
)

// maxLockWatches is how many locks a client watches, so that they leave room for the watches of the application.
const maxLockWatches = 128

// leases contains the leases of a client whose goroutines are running.
type leases struct {
	// open ends when the client starts to close, which ends the waits for locks.
	open       context.Context
	markClosed context.CancelFunc

	// watches has an element for each lock that is being watched.
	watches chan struct{}

	mu      sync.Mutex
	running map[*lease]struct{}
}

func newLeases() *leases {
	ls := &leases{running: map[*lease]struct{}{}, watches: make(chan struct{}, maxLockWatches)}
	ls.open, ls.markClosed = context.WithCancel(context.Background())
	return ls
}

// add returns false if the client is closing.
func (ls *leases) add(l *lease) bool {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if ls.open.Err() != nil {
		return false
	}
	ls.running[l] = struct{}{}
	return true
}

func (ls *leases) remove(l *lease) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	delete(ls.running, l)
}

// releaseAll returns the first error that has left a key behind.
func (ls *leases) releaseAll(ctx context.Context) error {
	ls.mu.Lock()
	ls.markClosed()
	all := slices.Collect(maps.Keys(ls.running))
	ls.mu.Unlock()

	// The deletions run concurrently.
	for _, l := range all {
		l.giveUp()
	}
	var first error
	for _, l := range all {
		if err := l.release(ctx); first == nil && !errors.Is(err, ErrConditionFailed) {
			first = err
		}
	}
	return first
}
