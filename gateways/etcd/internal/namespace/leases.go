package namespace

import (
	"cmp"
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// maxExpiries is the number of revocations that wait for the writer together.
const maxExpiries = 128

// Renew restarts the timer of a lease. The response has a TTL of 0 if the lease is gone or has run out.
func (n *Namespace) Renew(ctx context.Context, lease int64) (*pb.LeaseKeepAliveResponse, error) {
	// The revision is from before the renewal, so it is never later than that of a revocation.
	response := &pb.LeaseKeepAliveResponse{ID: lease, Header: &pb.ResponseHeader{}}
	var ttl time.Duration
	err := n.ReadLease(ctx, lease, func(view *mvcc.View) (err error) {
		response.Header.Revision = view.Revision()
		ttl, err = view.GrantedTTL(lease)
		return err
	})
	if err == rpctypes.ErrGRPCLeaseNotFound {
		return response, nil
	} else if err != nil {
		return nil, err
	}

	// The id may have been granted again meanwhile, with another time.
	timer := n.records.prefix + layout.TimerKey(lease)
	isRunning := rushkv.HasValue(timer, string(layout.EncodeTTL(ttl)))
	touched, err := n.records.client.Txn(n.ctx).If(isRunning).Then(rushkv.OpTouch(timer, ttl)).Commit()
	if err == nil && !touched.Succeeded {
		// The timer may have expired in an outage.
		err = n.writeInternal(ctx, mvcc.LeaseHints(lease), func(batch *mvcc.Batch) (err error) {
			ttl, err = batch.Revive(lease)
			return err
		})
	}
	if err == rpctypes.ErrGRPCLeaseNotFound {
		return response, nil
	}
	response.TTL = int64(ttl / time.Second)
	return response, err
}

// expireLeases revokes each lease whose timer has gone, until anything fails. The next run finds those that it has missed.
func (n *Namespace) expireLeases() error {
	ctx, cancel := n.whileServing()
	defer cancel()
	if n.config.Serving.Err() != nil {
		return nil
	}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxExpiries)
	expire := func(lease int64) {
		group.Go(func() error {
			return n.writeInternal(ctx, mvcc.LeaseHints(lease), func(batch *mvcc.Batch) error { return batch.Expire(lease) })
		})
	}
	err := n.findExpired(ctx, expire)
	if err = cmp.Or(group.Wait(), err); err == mvcc.ErrOutage || n.config.Serving.Err() != nil {
		return nil
	}
	return err
}

// whileServing returns a context that ends with the namespace, or when the gateway begins to stop.
func (n *Namespace) whileServing() (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(n.ctx)
	stop := context.AfterFunc(n.config.Serving, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}

func (n *Namespace) findExpired(ctx context.Context, expire func(lease int64)) error {
	timers := rushkv.Prefix(n.records.prefix + layout.Timers)
	watcher, err := n.records.client.Watch(ctx, timers, rushkv.WithChangesOnly(), rushkv.WithKeysOnly())
	if err != nil {
		return err
	}
	defer watcher.Close()
	n.mayHaveLeases.Store(true)

	var missed []int64
	err = n.Read(ctx, n.config.Budget.Meter(0), nil, func(view *mvcc.View) (err error) {
		missed, err = view.WithoutTimer()
		return err
	})
	if err != nil {
		return err
	}
	for _, lease := range missed {
		expire(lease)
	}

	for event, err := range watcher.Events() {
		if err != nil {
			return err
		}
		n.mayHaveLeases.Store(true)
		if lease, err := layout.LeaseOf(event.Key[len(n.records.prefix):]); err == nil && event.Kind == rushkv.EventExpire {
			expire(lease)
		}
	}
	return nil
}
