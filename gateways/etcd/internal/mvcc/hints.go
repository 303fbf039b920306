package mvcc

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// Hints are the queries that a request will probably make. Reading them with the head saves round trips, and changes no result.

// RangeHints returns the hints for a range.
func RangeHints(r *pb.RangeRequest) []Query {
	span := SpanOf(r.Key, r.RangeEnd)
	if span.isEmpty() {
		return nil
	}
	return []Query{span.query(candidates(r))}
}

// KeyHints returns the hints for a single key, and none for a range.
func KeyHints(key, rangeEnd []byte) []Query {
	if span := SpanOf(key, rangeEnd); span.isOneKey() {
		return []Query{span.query(0)}
	}
	return nil
}

// PutHints returns the hints for a put.
func PutHints(r *pb.PutRequest) []Query {
	hints := KeyHints(r.Key, nil)
	if r.Lease != 0 {
		hints = append(hints, Query{Start: layout.LeaseKey(r.Lease)})
	}
	return hints
}

// LeaseHints returns the hints for any request about one lease.
func LeaseHints(lease int64) []Query {
	return []Query{{Start: layout.LeaseKey(lease)}, {Start: layout.TimerKey(lease)}}
}

// TxnHints returns the hints for both branches of a transaction.
func TxnHints(r *pb.TxnRequest) []Query {
	var hints []Query
	for _, condition := range r.Compare {
		hints = append(hints, KeyHints(condition.Key, condition.RangeEnd)...)
	}
	for _, op := range slices.Concat(r.Success, r.Failure) {
		switch op := op.Request.(type) {
		case *pb.RequestOp_RequestRange:
			hints = append(hints, KeyHints(op.RequestRange.Key, op.RequestRange.RangeEnd)...)
		case *pb.RequestOp_RequestPut:
			hints = append(hints, PutHints(op.RequestPut)...)
		case *pb.RequestOp_RequestDeleteRange:
			hints = append(hints, KeyHints(op.RequestDeleteRange.Key, op.RequestDeleteRange.RangeEnd)...)
		case *pb.RequestOp_RequestTxn:
			hints = append(hints, TxnHints(op.RequestTxn)...)
		}
	}
	// Usually, the conditions and both branches name the same key.
	return slices.Compact(hints)
}
