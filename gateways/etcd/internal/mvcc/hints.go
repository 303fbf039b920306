package mvcc

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// Hints are the records of leases that a request will probably read. Reading them with the head saves round trips, and changes no result.

// PutHints returns the hints for a put.
func PutHints(r *pb.PutRequest) []Query {
	if r.Lease == 0 {
		return nil
	}
	return []Query{{Start: layout.LeaseKey(r.Lease)}}
}

// LeaseHints returns the hints for any request about one lease.
func LeaseHints(lease int64) []Query {
	return []Query{{Start: layout.LeaseKey(lease)}, {Start: layout.TimerKey(lease)}, {Start: layout.ServiceKey}}
}

// TxnHints returns the hints for both branches of a transaction.
func TxnHints(r *pb.TxnRequest) []Query {
	var hints []Query
	for _, op := range slices.Concat(r.Success, r.Failure) {
		switch op := op.Request.(type) {
		case *pb.RequestOp_RequestPut:
			hints = append(hints, PutHints(op.RequestPut)...)
		case *pb.RequestOp_RequestTxn:
			hints = append(hints, TxnHints(op.RequestTxn)...)
		}
	}
	// Usually, all puts have the same lease.
	return slices.Compact(hints)
}
