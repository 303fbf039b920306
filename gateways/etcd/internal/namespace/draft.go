package namespace

import (
	"errors"
	"log/slog"
	"strings"
	"time"

	"golang.org/x/time/rate"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// quotaReports exists because clients get the same error as for the quota of the namespace.
var quotaReports = rate.Sometimes{Interval: time.Minute}

// draft is a batch with the jobs that it has evaluated.
type draft struct {
	*mvcc.Batch
	store   unchangedStore
	jobs    []*job
	results []error
	// isConfirmed says whether the head was read after all jobs had arrived.
	isConfirmed bool
	// isClosed is set once the batch can take no further job.
	isClosed bool
}

// succeed gives each job its result.
func (d *draft) succeed() {
	for at, next := range d.jobs {
		next.done <- d.results[at]
	}
}

// flight is a commit that has been sent.
type flight struct {
	// index is that after the commit, if it succeeds.
	index *mvcc.Index
	// The other fields are valid once landed is closed.
	landed    chan struct{}
	committed reading
	err       error
}

// launch starts to commit a draft, with further writes, and queries. If that succeeds, it ends the jobs, because the writer may be busy
// with a long one.
func (n *Namespace) launch(d *draft, base reading, more []mvcc.Write, queries []mvcc.Query) *flight {
	head := d.Head()
	head.Version = base.version + 1
	f := &flight{index: d.Index(head), landed: make(chan struct{})}
	go func() {
		defer close(f.landed)
		f.err = n.mirror.advance(func() (err error) {
			writes := d.Writes()
			started := time.Now()
			f.committed, err = n.records.commit(n.ctx, base, head, append(writes, more...), queries...)
			if err != errConflict {
				n.config.OnCommit(time.Since(started), err)
			}
			if errors.Is(err, rushkv.ErrQuotaExceeded) {
				quotaReports.Do(func() {
					slog.Error("a quota of RushKV refuses all writes; raise it with rushkvctl quota set", "error", err)
				})
			}
			if err == nil {
				n.learn(f, writes)
				d.succeed()
			}
			return err
		})
	}()
	return f
}

func (n *Namespace) learn(f *flight, writes []mvcc.Write) {
	// Watchers are about to ask for these.
	for _, write := range writes {
		if strings.HasPrefix(write.Key, layout.Values) && len(write.Value) > 0 {
			n.values.cache.Set(write.Key, write.Value)
		}
	}
	n.mirror.publish(f.index, f.committed.etag)
	n.follower.observe(f.committed.Head)
}

// await returns what the next batch starts from. Without that, the batch has to be evaluated again, as after a conflict.
func (f *flight) await() (reading, error) {
	<-f.landed
	if f.err != nil || f.committed.etag == "" {
		return reading{}, errConflict
	}
	return f.committed, nil
}
