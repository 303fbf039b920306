package server

import (
	"context"
	"io"
	"math"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
	"github.com/rushkv/rushkv/gateways/etcd/internal/namespace"
)

// maxRenewals is the number that one stream runs concurrently. Unlike in etcd, each waits for the disks.
const maxRenewals = 64

type leaseService struct {
	*gateway
	pb.UnsafeLeaseServer
}

func (s leaseService) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	lease := r.ID
	if lease == 0 {
		lease = 1 + rand.Int64N(math.MaxInt64)
	}
	return write(ctx, s.gateway, mvcc.LeaseHints(lease), func(batch *mvcc.Batch) (*pb.LeaseGrantResponse, error) {
		return batch.Grant(lease, r.TTL)
	})
}

func (s leaseService) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	return write(ctx, s.gateway, mvcc.LeaseHints(r.ID), func(batch *mvcc.Batch) (*pb.LeaseRevokeResponse, error) { return batch.Revoke(r.ID) })
}

func (s leaseService) LeaseTimeToLive(ctx context.Context, r *pb.LeaseTimeToLiveRequest) (*pb.LeaseTimeToLiveResponse, error) {
	if r.Keys {
		// Attachments have no revisions, so only the writer sees them at one instant, and never in the middle of a revocation.
		return write(ctx, s.gateway, mvcc.LeaseHints(r.ID), func(batch *mvcc.Batch) (*pb.LeaseTimeToLiveResponse, error) { return batch.TimeToLive(r) })
	}
	n, err := s.namespace(ctx)
	if err != nil {
		return nil, err
	}
	var response *pb.LeaseTimeToLiveResponse
	err = n.ReadLease(ctx, r.ID, func(view *mvcc.View) (err error) {
		response, err = view.TimeToLive(r)
		return err
	})
	return response, toStatus(err)
}

func (s leaseService) LeaseLeases(ctx context.Context, _ *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	return read(ctx, s.gateway, nil, (*mvcc.View).Leases)
}

// renewal is valid once done is closed.
type renewal struct {
	done     chan struct{}
	response *pb.LeaseKeepAliveResponse
	err      error
}

// LeaseKeepAlive responds in the order of the requests.
func (s leaseService) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	return s.stream(stream.Context(), func(ctx context.Context, end context.CancelCauseFunc, n *namespace.Namespace) error {
		start := func() (*renewal, error) {
			request, err := stream.Recv()
			if err != nil {
				return nil, err
			}
			next := &renewal{done: make(chan struct{})}
			go func() {
				defer close(next.done)
				next.response, next.err = n.Renew(ctx, request.ID)
			}()
			return next, nil
		}
		renewals := make(chan *renewal, maxRenewals)
		go func() {
			defer close(renewals)
			if err := receiveAll(ctx, start, renewals); err != io.EOF {
				end(err)
			}
		}()
		return s.sendRenewals(ctx, renewals, stream)
	})
}

func (s leaseService) sendRenewals(ctx context.Context, renewals <-chan *renewal, stream pb.Lease_LeaseKeepAliveServer) error {
	for {
		select {
		case next, isOpen := <-renewals:
			if !isOpen {
				return nil
			}
			if <-next.done; next.err != nil {
				return next.err
			}
			s.identify(next.response.Header)
			if err := stream.Send(next.response); err != nil {
				return err
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
