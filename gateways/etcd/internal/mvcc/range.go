package mvcc

import (
	"bytes"
	"cmp"
	"math"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// chunkBytes is the size at which a message of a stream is complete.
const chunkBytes = 512 << 10

func (v *View) header() *pb.ResponseHeader {
	return &pb.ResponseHeader{Revision: v.Revision()}
}

func (v *View) checkRevision(revision int64) error {
	switch {
	case revision > v.Revision():
		return rpctypes.ErrGRPCFutureRev
	case revision < v.head.Compacted:
		return rpctypes.ErrGRPCCompacted
	}
	return nil
}

func (v *View) revisionOf(r *pb.RangeRequest) (int64, error) {
	if r.Revision <= 0 {
		return v.Revision(), nil
	}
	return r.Revision, v.checkRevision(r.Revision)
}

func isInKeyOrder(r *pb.RangeRequest) bool {
	isAscending := r.SortTarget == pb.RangeRequest_KEY && r.SortOrder == pb.RangeRequest_ASCEND
	return isAscending || r.SortOrder == pb.RangeRequest_NONE
}

func hasFilters(r *pb.RangeRequest) bool {
	return r.MinModRevision != 0 || r.MaxModRevision != 0 || r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
}

// candidates returns how many of the first keys the response is chosen from. Like etcd, this ignores a sort target that has no order.
func candidates(r *pb.RangeRequest) int64 {
	switch {
	case r.CountOnly:
		return 0
	case r.Limit > 0 && r.Limit < math.MaxInt64 && isInKeyOrder(r) && !hasFilters(r):
		return r.Limit + 1
	}
	return math.MaxInt64
}

// Range answers a request that has passed [CheckRange].
func (v *View) Range(r *pb.RangeRequest) (*pb.RangeResponse, error) {
	revision, err := v.revisionOf(r)
	if err != nil {
		return nil, err
	}
	span := SpanOf(r.Key, r.RangeEnd)
	items, count, err := v.collect(span, revision, candidates(r))
	if err != nil {
		return nil, err
	}
	response := &pb.RangeResponse{Header: v.header(), Count: count}
	if v.counts != nil && r.Limit > 1 && int64(len(items)) > r.Limit {
		// The next page starts after the last key of this one. A limit of 1 asks for the first key, and rarely for a page.
		v.counts.SetCount(Span{after(items[r.Limit-1].key), span.End}, revision, count-r.Limit)
	}

	items = slices.DeleteFunc(items, func(next item) bool {
		return !isWithin(next.Revision, r.MinModRevision, r.MaxModRevision) ||
			!isWithin(next.CreateRevision, r.MinCreateRevision, r.MaxCreateRevision)
	})
	sortsByValue := r.SortTarget == pb.RangeRequest_VALUE
	if sortsByValue {
		if err := v.loadValues(items, revision); err != nil {
			return nil, err
		}
	}
	sortItems(items, r)
	if r.Limit > 0 && int64(len(items)) > r.Limit {
		items = items[:r.Limit]
		response.More = true
	}
	if !sortsByValue && !r.KeysOnly {
		if err := v.loadValues(items, revision); err != nil {
			return nil, err
		}
	}
	response.Kvs = messagesFor(r, items)
	return response, nil
}

// isWithin treats a bound of 0 as none.
func isWithin(revision, lowest, highest int64) bool {
	return revision >= lowest && (highest == 0 || revision <= highest)
}

func sortItems(items []item, r *pb.RangeRequest) {
	ascending := func(a, b item) int {
		switch r.SortTarget {
		case pb.RangeRequest_VERSION:
			return cmp.Compare(a.Version, b.Version)
		case pb.RangeRequest_CREATE:
			return cmp.Compare(a.CreateRevision, b.CreateRevision)
		case pb.RangeRequest_MOD:
			return cmp.Compare(a.Revision, b.Revision)
		case pb.RangeRequest_VALUE:
			return bytes.Compare(a.value, b.value)
		}
		return strings.Compare(a.key, b.key)
	}
	if r.SortOrder == pb.RangeRequest_DESCEND {
		slices.SortFunc(items, func(a, b item) int { return ascending(b, a) })
	} else if r.SortTarget != pb.RangeRequest_KEY {
		slices.SortFunc(items, ascending)
	}
}

func messagesFor(r *pb.RangeRequest, items []item) []*mvccpb.KeyValue {
	messages := make([]*mvccpb.KeyValue, len(items))
	for at, next := range items {
		if r.KeysOnly {
			next.value = nil
			// etcd answers these requests from its index, which has no leases.
			if r.SortTarget != pb.RangeRequest_VALUE {
				next.Lease = 0
			}
		}
		messages[at] = next.message()
	}
	return messages
}

// RangeStream answers a request that has passed [CheckRangeStream]. Only the last message has a header and a count.
func (v *View) RangeStream(r *pb.RangeRequest, send func(*pb.RangeResponse) error) error {
	revision, err := v.revisionOf(r)
	if err != nil {
		return err
	}
	var chunk []item
	var size int
	flush := func(response *pb.RangeResponse) error {
		if !r.KeysOnly {
			if err := v.loadValues(chunk, revision); err != nil {
				return err
			}
		}
		response.Kvs = messagesFor(r, chunk)
		chunk = nil
		size = 0
		return send(response)
	}

	last := &pb.RangeResponse{Header: v.header()}
	err = v.each(SpanOf(r.Key, r.RangeEnd), revision, candidates(r), func(next item) error {
		last.Count++
		switch {
		case r.CountOnly:
			return nil
		case r.Limit > 0 && last.Count > r.Limit:
			last.More = true
			return nil
		case size >= chunkBytes:
			if err := flush(&pb.RangeResponse{}); err != nil {
				return err
			}
		}
		chunk = append(chunk, next)
		size += itemBytes + len(next.key) + next.ValueBytes
		return nil
	})
	if err != nil {
		return err
	}
	return flush(last)
}
