package namespace

import (
	"context"
	"log/slog"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

const (
	// sweepDelay lets the watchers that keep up pass a compaction, before its changes are removed.
	sweepDelay = time.Second
	// revisionInterval is the time between two compactions that keep a number of revisions, as in etcd.
	revisionInterval = 5 * time.Minute
	// samplesPerRetention is how often a gateway compacts within the time that it keeps.
	samplesPerRetention = 10
)

// Compaction says what automatic compaction keeps. At most one field is set, and with none, it is off.
type Compaction struct {
	Time      time.Duration
	Revisions int64
}

// Sweep frees the space of the revisions below a compacted one. It takes turns with other requests, one step in each batch.
func (n *Namespace) Sweep(ctx context.Context, revision int64) error {
	for isDone := false; !isDone; {
		err := n.writeInternal(ctx, nil, func(batch *mvcc.Batch) (err error) {
			isDone, err = batch.Sweep(revision)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (n *Namespace) sweepLater() error {
	head, _ := n.Head()
	if mvcc.IsSwept(head) || !sleep(n.ctx, sweepDelay) {
		return nil
	}
	return n.Sweep(n.ctx, head.Compacted)
}

// compactAutomatically runs until the namespace ends. A gateway only knows the age of the revisions that it has seen, so the first compaction
// comes one retention after its start.
func (n *Namespace) compactAutomatically() {
	keep := n.config.Compaction
	hasFailed := false
	compact := func(revision int64) {
		err := n.compact(revision)
		if err != nil && !hasFailed && n.ctx.Err() == nil {
			slog.Warn("automatic compaction has failed; the next one makes up for it", "error", err)
		}
		hasFailed = err != nil
	}
	var samples []int64
	for keep.Time > 0 && sleep(n.ctx, keep.Time/samplesPerRetention) {
		head, _ := n.Head()
		samples = append(samples, head.Revision)
		if len(samples) > samplesPerRetention {
			compact(samples[0])
			samples = samples[1:]
		}
	}
	for keep.Revisions > 0 && sleep(n.ctx, revisionInterval) {
		head, _ := n.Head()
		compact(head.Revision - keep.Revisions)
	}
}

func (n *Namespace) compact(revision int64) error {
	if head, _ := n.Head(); revision <= max(head.Compacted, 1) {
		return nil
	}
	err := n.writeInternal(n.ctx, nil, func(batch *mvcc.Batch) error {
		_, err := batch.Compact(revision)
		return err
	})
	// The application or another gateway may have been faster.
	if err == rpctypes.ErrGRPCCompacted {
		return nil
	}
	return err
}
