// Package namespace runs the requests of package mvcc on RushKV.
//
// A [Namespace] has the caches and the background tasks for one history of revisions. It ends when that history does, as after a restore.
// A [Supervisor] then opens the next one. Correctness depends on no state in this package, so any number of gateways can serve
// the same records.
package namespace

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
	"github.com/rushkv/rushkv/gateways/etcd/internal/watch"
)

const (
	// retryPause is the time between two runs of a background task. While RushKV refuses the task, it doubles up to maxRetryPause.
	retryPause    = time.Second
	maxRetryPause = 4 * time.Second
	// A task that fails after this time has worked in between. A refusal takes much less.
	minWorkingTime = 10 * time.Second
)

var errJumped = errors.New("the namespace was restored")

// Config contains the settings of a namespace.
type Config struct {
	Name       string
	QuotaBytes int64
	Compaction Compaction
	// Member is how this gateway appears in the list of members.
	Member Member
	Budget budget.Budget
	// OnConflict runs whenever a batch has to be evaluated again.
	OnConflict func()
	// OnCommit runs after each commit of a batch that was no conflict.
	OnCommit func(took time.Duration, err error)
	// Serving ends when clients can no longer reach this gateway, so that it can't renew their leases.
	Serving context.Context
}

// Namespace is one etcd. Any number of goroutines can use it.
type Namespace struct {
	config    Config
	records   records
	clusterID string
	epoch     int64

	// ctx is pinned to the cluster. Its cause says why the namespace has ended.
	ctx   context.Context
	end   context.CancelCauseFunc
	tasks sync.WaitGroup

	follower     *follower
	mirror       mirror
	reads        *batcher[[]mvcc.Query, pointResult]
	values       *values
	counts       counts
	log          *logCache
	writer       *writer
	readingAhead sync.Mutex
	hub          *watch.Hub
	// mayHaveLeases is only false if there was none when it was last checked, and no timer has been written since.
	mayHaveLeases atomic.Bool
}

// open takes the highest revision that this gateway has seen. If that is 0, it may create the namespace.
func open(ctx context.Context, client *rushkv.Client, config Config, seen int64) (*Namespace, error) {
	clusterID, err := client.ClusterID(ctx)
	if err != nil {
		return nil, err
	}
	ctx = rushkv.WithClusterID(ctx, clusterID)
	records := records{client, layout.Prefix(config.Name)}
	head, err := prepare(ctx, records, clusterID, seen)
	if err != nil {
		return nil, err
	}

	n := &Namespace{config: config, records: records, clusterID: clusterID, epoch: head.Epoch}
	n.ctx, n.end = context.WithCancelCause(ctx)
	n.follower = newFollower(n.ctx, head)
	n.reads = newBatcher(n.ctx, mvcc.MaxReadRecords, n.readPoints)
	n.values = newValues(n.ctx, records)
	n.counts = newCounts()
	n.log = newLogCache()
	n.writer = newWriter(n)
	n.hub = watch.NewHub(n)
	n.mayHaveLeases.Store(true)
	n.mirror.advancing = make(chan struct{}, 1)
	if _, err := n.follow(nil); err != nil {
		n.end(err)
		return nil, err
	}

	n.tasks.Go(n.reads.run)
	n.tasks.Go(n.values.fetches.run)
	n.tasks.Go(n.writer.run)
	n.tasks.Go(n.compactAutomatically)
	n.tasks.Go(func() { n.hub.Run(n.ctx) })
	n.repeat("watching the head", n.watchHead)
	n.repeat("reading the head", n.pollHead)
	n.repeat("finishing a deletion", n.finishAbandonedDeletion)
	n.repeat("showing that leases can be renewed", n.showService)
	n.repeat("revoking expired leases", n.expireLeases)
	n.repeat("freeing compacted revisions", n.sweepLater)
	n.repeat("migrating the namespace", n.migrate)
	n.repeat("announcing the gateway", n.announce)
	return n, nil
}

// repeat runs a task again and again, with a pause, until the namespace ends.
func (n *Namespace) repeat(activity string, task func() error) {
	n.tasks.Go(func() {
		pause, hasWarned := retryPause, false
		for n.ctx.Err() == nil {
			started := time.Now()
			err := task()
			if err == nil || time.Since(started) >= minWorkingTime {
				pause, hasWarned = retryPause, false
			}
			switch {
			case err == nil || n.ctx.Err() != nil:
			case errors.Is(err, rushkv.ErrUnavailable):
				// An outage is reported once, for all tasks. The library has already paused between its attempts.
				pause = retryPause
			case hasWarned:
				pause = min(2*pause, maxRetryPause)
			default:
				hasWarned = true
				slog.Warn(activity+" has failed; retrying", "error", err)
			}
			sleep(n.ctx, pause)
		}
	})
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return true
	case <-ctx.Done():
		return false
	}
}

// read is the only way to the head. It ends the namespace if that belongs to another history.
func (n *Namespace) read(queries ...mvcc.Query) (reading, error) {
	found, err := n.records.read(n.ctx, queries...)
	switch {
	case errors.Is(err, rushkv.ErrClusterChanged):
	case err == errNoHead:
		err = errVanished
	case err != nil:
		return reading{}, err
	case found.version != found.Head.Version:
		err = errForeignHead
	case found.Head.ClusterID != n.clusterID || found.Head.Epoch != n.epoch:
		err = errJumped
	default:
		n.follower.observe(found.Head)
		return found, nil
	}
	n.end(err)
	return reading{}, err
}

// Context ends with the namespace. Streams have to end with it.
func (n *Namespace) Context() context.Context {
	return n.ctx
}

// Hub returns the one for all streams of watchers.
func (n *Namespace) Hub() *watch.Hub {
	return n.hub
}

// IsFull reports whether a head has reached the quota.
func (n *Namespace) IsFull(head layout.Head) bool {
	return head.UsedBytes() >= n.config.QuotaBytes
}
