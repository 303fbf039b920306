package server

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

type kvService struct {
	*gateway
	pb.UnsafeKVServer
}

func (s kvService) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	if err := mvcc.CheckRange(r); err != nil {
		return nil, err
	}
	response, err := read(ctx, s.gateway, r, func(view *mvcc.View) (*pb.RangeResponse, error) { return view.Range(r) })
	if n, closed := s.supervisor.Current(); err == nil && closed == nil {
		n.ReadAhead(r, response)
	}
	return response, err
}

func (s kvService) RangeStream(r *pb.RangeRequest, stream pb.KV_RangeStreamServer) error {
	if err := mvcc.CheckRangeStream(r); err != nil {
		return err
	}
	n, err := s.namespace(stream.Context())
	if err != nil {
		return err
	}
	meter := s.config.Budget.Meter(freeBytes)
	defer meter.Release()
	hasSent := false
	send := func(response *pb.RangeResponse) error {
		defer meter.Release()
		hasSent = true
		s.identify(response.Header)
		return stream.Send(&pb.RangeStreamResponse{RangeResponse: response})
	}
	return toStatus(n.Read(stream.Context(), meter, r, func(view *mvcc.View) error {
		// A stream can't start again.
		if hasSent {
			return rpctypes.ErrGRPCCompacted
		}
		return view.RangeStream(r, send)
	}))
}

func (s kvService) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	if err := mvcc.CheckPut(r); err != nil {
		return nil, err
	}
	return write(ctx, s.gateway, mvcc.PutHints(r), func(batch *mvcc.Batch) (*pb.PutResponse, error) { return batch.Put(r) })
}

func (s kvService) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	if err := mvcc.CheckDelete(r); err != nil {
		return nil, err
	}
	return write(ctx, s.gateway, nil, func(batch *mvcc.Batch) (*pb.DeleteRangeResponse, error) { return batch.DeleteRange(r) })
}

func (s kvService) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	if err := mvcc.CheckTxn(r); err != nil {
		return nil, err
	}
	if mvcc.IsReadOnly(r) {
		return read(ctx, s.gateway, nil, func(view *mvcc.View) (*pb.TxnResponse, error) { return view.ReadTxn(r) })
	}
	return write(ctx, s.gateway, mvcc.TxnHints(r), func(batch *mvcc.Batch) (*pb.TxnResponse, error) { return batch.Txn(r) })
}

func (s kvService) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	response, err := write(ctx, s.gateway, nil, func(batch *mvcc.Batch) (*pb.CompactionResponse, error) { return batch.Compact(r.Revision) })
	if err != nil || !r.Physical {
		return response, err
	}
	n, err := s.namespace(ctx)
	if err == nil {
		err = n.Sweep(ctx, r.Revision)
	}
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "rushkv-etcd: the revision is compacted, but its space is not free yet: %v", err)
	}
	return response, nil
}
