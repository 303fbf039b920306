package server

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
	"github.com/rushkv/rushkv/gateways/etcd/internal/namespace"
)

// toStatus returns the error for the client. Some clients repeat a write after "no leader", so that must mean that it had no effect.
func toStatus(err error) error {
	if _, isStatus := status.FromError(err); isStatus {
		return err
	}
	switch {
	case errors.Is(err, rushkv.ErrOutcomeUnknown):
		return rpctypes.ErrGRPCTimeout
	case errors.Is(err, rushkv.ErrQuotaExceeded):
		return rpctypes.ErrGRPCNoSpace
	case errors.Is(err, rushkv.ErrUnavailable):
		return rpctypes.ErrGRPCNoLeader
	case errors.Is(err, context.DeadlineExceeded):
		return status.FromContextError(err).Err()
	}
	// This includes a cancellation. Either the client has left, or the namespace has ended.
	return status.Error(codes.Unavailable, "rushkv-etcd: "+err.Error())
}

// requiresLeader reports whether the client prefers an error to waiting for the end of an outage.
func requiresLeader(ctx context.Context) bool {
	return slices.Contains(metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey), rpctypes.MetadataHasLeader)
}

// namespace returns the one for a call.
func (g *gateway) namespace(ctx context.Context) (*namespace.Namespace, error) {
	n, err := g.supervisor.Current()
	if err == nil && n.Contact().Err() != nil && requiresLeader(ctx) {
		err = rpctypes.ErrGRPCNoLeader
	}
	return n, toStatus(err)
}

func read[Response any](ctx context.Context, g *gateway, hint *pb.RangeRequest, request func(*mvcc.View) (*Response, error)) (*Response, error) {
	n, err := g.namespace(ctx)
	if err != nil {
		return nil, err
	}
	var response *Response
	err = n.Read(ctx, meterOf(ctx), hint, func(view *mvcc.View) (err error) {
		response, err = request(view)
		return err
	})
	return response, toStatus(err)
}

func write[Response any](ctx context.Context, g *gateway, hints []mvcc.Query, request func(*mvcc.Batch) (*Response, error)) (*Response, error) {
	n, err := g.namespace(ctx)
	if err != nil {
		return nil, err
	}
	var response *Response
	err = n.Write(ctx, meterOf(ctx), hints, func(batch *mvcc.Batch) (err error) {
		response, err = request(batch)
		return err
	})
	return response, toStatus(err)
}

// stream runs a stream that only ends with an error, after which the client resumes it. Its context also ends with the namespace.
func (g *gateway) stream(ctx context.Context, serve func(context.Context, context.CancelCauseFunc, *namespace.Namespace) error) error {
	n, err := g.namespace(ctx)
	if err == nil {
		streamCtx, end := context.WithCancelCause(ctx)
		defer end(nil)
		defer context.AfterFunc(n.Context(), func() { end(context.Cause(n.Context())) })()
		if requiresLeader(ctx) {
			defer context.AfterFunc(n.Contact(), func() { end(rpctypes.ErrGRPCNoLeader) })()
		}
		if err = serve(streamCtx, end, n); streamCtx.Err() != nil {
			err = context.Cause(streamCtx)
		}
	}

	if ctx.Err() != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	return resumable(ctx, toStatus(err))
}

// resumable replaces the errors after which clientv3 would give up a stream that it could resume.
func resumable(ctx context.Context, err error) error {
	if err == budget.ErrBusy || err == rpctypes.ErrGRPCNoLeader && !requiresLeader(ctx) {
		return rpctypes.ErrGRPCTimeout
	}
	return err
}
