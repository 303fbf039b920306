package mvcc

import (
	"cmp"
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

const (
	// MaxRequestBytes limits a request that writes. It has room for a value of 1.5 MiB, which is etcd's limit for the whole request.
	MaxRequestBytes = 1536<<10 + 4<<10
	// maxTxnOps is etcd's default.
	maxTxnOps = 128
)

// CheckRange finds the errors that don't depend on the state, as do the other checks.
func CheckRange(r *pb.RangeRequest) error {
	if len(r.Key) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	if pb.RangeRequest_SortOrder_name[int32(r.SortOrder)] == "" || pb.RangeRequest_SortTarget_name[int32(r.SortTarget)] == "" {
		return rpctypes.ErrGRPCInvalidSortOption
	}
	return nil
}

// CheckRangeStream refuses the same options as etcd, with the same words.
func CheckRangeStream(r *pb.RangeRequest) error {
	switch err := CheckRange(r); {
	case err != nil:
		return err
	case !isInKeyOrder(r):
		return status.Error(codes.Unimplemented, "RangeStream does not support custom sort orders")
	case hasFilters(r):
		return status.Error(codes.Unimplemented, "RangeStream does not support revision filters")
	}
	return nil
}

// CheckPut checks a put outside of a transaction.
func CheckPut(r *pb.PutRequest) error {
	return cmp.Or(checkPutOp(r), checkSize(r))
}

func checkPutOp(r *pb.PutRequest) error {
	switch {
	case len(r.Key) == 0:
		return rpctypes.ErrGRPCEmptyKey
	case r.IgnoreValue && len(r.Value) > 0:
		return rpctypes.ErrGRPCValueProvided
	case r.IgnoreLease && r.Lease != 0:
		return rpctypes.ErrGRPCLeaseProvided
	case len(r.Key) > layout.MaxKeyBytes:
		return status.Errorf(codes.InvalidArgument, "rushkv-etcd: the key is %d bytes; the limit is %d", len(r.Key), layout.MaxKeyBytes)
	}
	return nil
}

// CheckDelete checks a deletion outside of a transaction.
func CheckDelete(r *pb.DeleteRangeRequest) error {
	return cmp.Or(checkKey(r.Key), checkSize(r))
}

func checkKey(key []byte) error {
	if len(key) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	return nil
}

func checkSize(r proto.Message) error {
	if proto.Size(r) > MaxRequestBytes {
		return rpctypes.ErrGRPCRequestTooLarge
	}
	return nil
}

// CheckTxn checks both branches.
func CheckTxn(r *pb.TxnRequest) error {
	if err := checkOps(r, maxTxnOps); err != nil {
		return err
	}
	for _, branch := range [][]*pb.RequestOp{r.Success, r.Failure} {
		if _, err := footprintOf(branch); err != nil {
			return err
		}
	}
	if IsReadOnly(r) {
		return nil
	}
	return checkSize(r)
}

func checkOps(r *pb.TxnRequest, allowance int) error {
	// Nested transactions get what their parent's longest list leaves.
	allowance -= max(len(r.Compare), len(r.Success), len(r.Failure))
	if allowance < 0 {
		return rpctypes.ErrGRPCTooManyOps
	}
	for _, condition := range r.Compare {
		if err := checkKey(condition.Key); err != nil {
			return err
		}
	}
	for _, op := range slices.Concat(r.Success, r.Failure) {
		// This is etcd's error for an empty operation.
		err := rpctypes.ErrGRPCKeyNotFound
		switch op := op.Request.(type) {
		case *pb.RequestOp_RequestRange:
			err = CheckRange(op.RequestRange)
		case *pb.RequestOp_RequestPut:
			err = checkPutOp(op.RequestPut)
		case *pb.RequestOp_RequestDeleteRange:
			err = checkKey(op.RequestDeleteRange.Key)
		case *pb.RequestOp_RequestTxn:
			err = checkOps(op.RequestTxn, allowance)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// footprint contains what a list of operations may write.
type footprint struct {
	puts    map[string]bool
	deletes []Span
}

func (f footprint) addPut(key string) error {
	if f.puts[key] || slices.ContainsFunc(f.deletes, func(span Span) bool { return span.Contains(key) }) {
		return rpctypes.ErrGRPCDuplicateKey
	}
	f.puts[key] = true
	return nil
}

// footprintOf refuses to write a key twice. Programs can depend on the two cases that etcd accepts, so these pass: a deletion without an end,
// and one in a nested transaction after that of the put.
func footprintOf(ops []*pb.RequestOp) (footprint, error) {
	all := footprint{puts: map[string]bool{}}
	for _, op := range ops {
		if deletion := op.GetRequestDeleteRange(); deletion != nil {
			if span := SpanOf(deletion.Key, deletion.RangeEnd); span.End != "" {
				all.deletes = append(all.deletes, span)
			}
		}
	}
	for _, op := range ops {
		nested := op.GetRequestTxn()
		if nested == nil {
			continue
		}
		success, successErr := footprintOf(nested.Success)
		failure, failureErr := footprintOf(nested.Failure)
		if err := cmp.Or(successErr, failureErr); err != nil {
			return all, err
		}
		// Only one of the branches runs, so both can write the same key.
		maps.Copy(success.puts, failure.puts)
		for key := range success.puts {
			if err := all.addPut(key); err != nil {
				return all, err
			}
		}
		all.deletes = append(append(all.deletes, success.deletes...), failure.deletes...)
	}
	for _, op := range ops {
		if put := op.GetRequestPut(); put != nil {
			if err := all.addPut(string(put.Key)); err != nil {
				return all, err
			}
		}
	}
	return all, nil
}
