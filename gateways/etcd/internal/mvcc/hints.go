package mvcc

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// Hints are the records that a request will probably read. Reading them with the head saves round trips, and changes no result.

// PutHints returns the hints for a put.
func PutHints(r *pb.PutRequest) []Query {
	if r.Lease == 0 {
		return nil
	}
	return []Query{{Start: layout.LeaseKey(r.Lease)}}
}

// ValueHints returns what a range, which may be nil, will need if it is for one small value, and that does not change.
func (x *Index) ValueHints(r *pb.RangeRequest) []layout.Part {
	if r == nil || len(r.RangeEnd) > 0 || r.Revision > 0 || r.KeysOnly || r.CountOnly {
		return nil
	}
	last := x.get(string(r.Key))
	if last.ValueBytes == 0 || last.ValueBytes > maxHintedBytes {
		return nil
	}
	return layout.Parts(last.key, last.Entry)
}

// NextPage returns the parts that the page after a response will probably need, up to a size. A client that names a revision and a limit is
// in the middle of a list.
func (x *Index) NextPage(r *pb.RangeRequest, response *pb.RangeResponse, maxBytes int) (parts []layout.Part) {
	if !response.More || r.Revision <= 0 || r.KeysOnly || !isInKeyOrder(r) || len(response.Kvs) < 2 {
		return nil
	}
	last := response.Kvs[len(response.Kvs)-1]
	for next := range x.existing(Span{after(string(last.Key)), SpanOf(r.Key, r.RangeEnd).End}) {
		if maxBytes -= next.ValueBytes; maxBytes < 0 || len(parts) >= len(response.Kvs) {
			break
		}
		parts = append(parts, layout.Parts(next.key, next.Entry)...)
	}
	return parts
}

// maxHintedBytes is low, because a large value would delay the reads that share its call.
const maxHintedBytes = 16 << 10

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
