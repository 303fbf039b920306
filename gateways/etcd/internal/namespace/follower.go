package namespace

import (
	"context"
	"errors"
	"log/slog"
	"sync"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// follower knows the newest head that this gateway has seen, and whether it can reach the cluster.
type follower struct {
	mu   sync.RWMutex
	head layout.Head
	// changed is closed and replaced with the head.
	changed chan struct{}
	// contact ends with an outage, and is replaced after it.
	contact     context.Context
	loseContact context.CancelCauseFunc
	// isFull is what the log has last said about the quota.
	isFull bool
}

func newFollower(ctx context.Context, head layout.Head) *follower {
	f := &follower{head: head, changed: make(chan struct{})}
	f.contact, f.loseContact = context.WithCancelCause(ctx)
	return f
}

func (f *follower) observe(head layout.Head) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if head.Version > f.head.Version {
		f.head = head
		close(f.changed)
		f.changed = make(chan struct{})
	}
}

// Head returns the newest head that this gateway has seen, and a channel that is closed when it sees a later one.
func (n *Namespace) Head() (layout.Head, <-chan struct{}) {
	n.follower.mu.RLock()
	defer n.follower.mu.RUnlock()
	return n.follower.head, n.follower.changed
}

// Contact returns a context that ends when the gateway has been unable to read the head for several seconds. The cause says why.
func (n *Namespace) Contact() context.Context {
	n.follower.mu.RLock()
	defer n.follower.mu.RUnlock()
	return n.follower.contact
}

// pollHead notices outages and restores, also while there are no requests.
func (n *Namespace) pollHead() error {
	_, err := n.refreshIndex(n.ctx)
	f := n.follower
	f.mu.Lock()
	defer f.mu.Unlock()
	switch hadContact := f.contact.Err() == nil; {
	case n.ctx.Err() != nil:
	case err != nil && hadContact:
		slog.Error("can't read the namespace", "error", err)
		f.loseContact(err)
	case err == nil && !hadContact:
		slog.Info("can read the namespace again")
		f.contact, f.loseContact = context.WithCancelCause(n.ctx)
	}

	isFull := n.IsFull(f.head)
	if isFull && !f.isFull {
		slog.Error("the namespace is full, and refuses puts; delete keys and compact, or raise quota-backend-bytes", "bytes", f.head.UsedBytes())
	} else if !isFull && f.isFull {
		slog.Info("the namespace has space again", "bytes", f.head.UsedBytes())
	}
	f.isFull = isFull
	return nil
}

// watchHead makes the commits of other gateways known without delay. An event is only a reason to read the head, so a missed one loses nothing.
func (n *Namespace) watchHead() error {
	watcher, err := n.records.client.Watch(n.ctx, rushkv.Key(n.records.prefix+layout.HeadKey), rushkv.WithKeysOnly())
	if err != nil {
		return err
	}
	defer watcher.Close()
	for event, err := range watcher.Events() {
		if errors.Is(err, rushkv.ErrWatchReset) {
			continue
		} else if err != nil {
			return err
		}
		if event.Version > n.mirror.current.Load().version() {
			if err := n.followTo(event.Version); err != nil {
				return err
			}
		}
	}
	return nil
}

// followTo does not insist on the version, because the event may be that of a head that has been replaced.
func (n *Namespace) followTo(version uint64) error {
	return n.mirror.advance(func() (err error) {
		if version > n.mirror.current.Load().version() {
			_, err = n.follow(nil)
		}
		return err
	})
}
