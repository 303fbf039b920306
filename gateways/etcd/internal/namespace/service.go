package namespace

import (
	"context"
	"slices"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

const (
	beatInterval = 400 * time.Millisecond
	// minGap is the shortest outage that is noticed. Clients renew after a third of the time, so even a lease of 2 s outlasts a shorter one.
	minGap = 3 * beatInterval
	// maxAllowance limits what slow calls add to minGap. Without it, a slow disk would look like one outage after the other, and no lease
	// would ever end.
	maxAllowance = 4 * time.Second
	// beatsPerCheck says how often a gateway looks whether the last lease has gone. Without leases, it writes nothing.
	beatsPerCheck = 25
)

// recentBeats are the durations of the last ones.
type recentBeats [3]time.Duration

// serviceTTL only allows for calls that are all slow. A single one was an outage, and must not hide the next.
func (r recentBeats) serviceTTL() time.Duration {
	return minGap + min(2*slices.Min(r[:]), maxAllowance)
}

// showService keeps the record alive without which no lease runs out, and restarts all timers if it has expired.
func (n *Namespace) showService() error {
	ctx, cancel := n.whileServing()
	defer cancel()
	var durations recentBeats
	for beat := 0; n.config.Serving.Err() == nil && ctx.Err() == nil; beat++ {
		started := time.Now()
		var err error
		if beat%beatsPerCheck == 0 && n.mayHaveLeases.Load() {
			err = n.lookForLeases(ctx)
		}
		if err == nil && n.mayHaveLeases.Load() {
			err = n.beat(ctx, durations.serviceTTL())
		}
		if err != nil && ctx.Err() == nil {
			return err
		}
		took := time.Since(started)
		durations[beat%len(durations)] = took
		sleep(ctx, beatInterval-took)
	}
	return nil
}

func (n *Namespace) lookForLeases(ctx context.Context) error {
	// A grant during the read sets it again.
	n.mayHaveLeases.Store(false)
	_, results, err := store{ctx, n}.Read(mvcc.Query{Start: layout.Leases, End: layout.End(layout.Leases), Limit: 1})
	if err != nil || len(results[0]) > 0 {
		n.mayHaveLeases.Store(true)
	}
	return err
}

func (n *Namespace) beat(ctx context.Context, ttl time.Duration) error {
	key := n.records.prefix + layout.ServiceKey
	touched, err := n.records.client.Txn(ctx).If(rushkv.HasValue(key, "")).Then(rushkv.OpTouch(key, ttl)).Commit()
	if err != nil || touched.Succeeded {
		return err
	}
	for isDone := false; !isDone && err == nil; {
		err = n.writeInternal(ctx, []mvcc.Query{{Start: layout.ServiceKey}}, func(batch *mvcc.Batch) (err error) {
			isDone, err = batch.RestartTimers(ttl)
			return err
		})
	}
	return err
}
