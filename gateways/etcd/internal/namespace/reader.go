package namespace

import (
	"context"
	"slices"

	"github.com/maypok86/otter/v2"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// Read evaluates a request at the newest revision. If a compaction overtakes it, it runs again. If the request is a range, passing that
// can save a call; otherwise, it is nil.
func (n *Namespace) Read(ctx context.Context, meter *budget.Meter, hint *pb.RangeRequest, request func(*mvcc.View) error) error {
	for {
		index, err := n.refreshIndex(ctx, n.mirror.current.Load().index.ValueHints(hint)...)
		if err != nil {
			return err
		}
		snapshot := mvcc.Snapshot{Head: index.Head(), Index: index}
		if err := request(mvcc.NewView(store{ctx, n}, snapshot, n.counts, meter.Reserve)); err != mvcc.ErrOvertaken {
			return err
		}
		meter.Release()
	}
}

// ReadLease evaluates a request that reads only the records of one lease.
func (n *Namespace) ReadLease(ctx context.Context, lease int64, request func(*mvcc.View) error) error {
	hints := mvcc.LeaseHints(lease)
	head, results, err := store{ctx, n}.Read(hints...)
	if err != nil {
		return err
	}
	return request(mvcc.NewView(store{ctx, n}, mvcc.Snapshot{Head: head, Queries: hints, Results: results}, nil, nil))
}

// refreshIndex returns the index of a head that was the newest during the call. It reads some parts into the cache with that.
func (n *Namespace) refreshIndex(ctx context.Context, parts ...layout.Part) (*mvcc.Index, error) {
	var queries []mvcc.Query
	weight := 0
	for _, part := range parts {
		if _, isCached := n.values.cache.GetIfPresent(part.Key); !isCached {
			queries = append(queries, mvcc.Query{Start: part.Key})
			weight += 1 + (len(part.Key)+part.Bytes)/layout.MaxKeyBytes
		}
	}
	outputs, err := n.reads.do(ctx, [][]mvcc.Query{queries}, weight)
	if err != nil {
		return nil, err
	}
	for _, record := range slices.Concat(outputs[0].results...) {
		n.values.cache.Set(record.Key, record.Value)
	}
	return n.indexSince(ctx, outputs[0].head.Version)
}

// ReadAhead fetches the values for the page after a response, while the client reads that. It does so for one list at a time.
func (n *Namespace) ReadAhead(r *pb.RangeRequest, response *pb.RangeResponse) {
	if !response.More || !n.readingAhead.TryLock() {
		return
	}
	parts := n.mirror.current.Load().index.NextPage(r, response, maxFetchWeight)
	if len(parts) == 0 {
		n.readingAhead.Unlock()
		return
	}
	go func() {
		defer n.readingAhead.Unlock()
		// The next page meets the same error.
		_, _ = n.values.get(n.ctx, parts)
	}()
}

// Keys returns the number of keys at a recent revision.
func (n *Namespace) Keys() int {
	return n.mirror.current.Load().index.Keys()
}

// Refresh returns the newest head.
func (n *Namespace) Refresh(ctx context.Context) (layout.Head, error) {
	head, _, err := store{ctx, n}.Read()
	return head, err
}

// store is the store of one call that only reads.
type store struct {
	ctx       context.Context
	namespace *Namespace
}

// pointResult is the result of some queries for single records.
type pointResult struct {
	head    *layout.Head
	results [][]mvcc.Record
}

func (s store) Read(queries ...mvcc.Query) (layout.Head, [][]mvcc.Record, error) {
	if err := s.ctx.Err(); err != nil {
		return layout.Head{}, nil, err
	}
	// A scan would delay the reads that share its call.
	if slices.ContainsFunc(queries, mvcc.Query.IsScan) {
		found, err := s.namespace.read(queries...)
		return found.Head, found.Results, err
	}
	outputs, err := s.namespace.reads.do(s.ctx, [][]mvcc.Query{queries}, len(queries))
	if err != nil {
		return layout.Head{}, nil, err
	}
	return *outputs[0].head, outputs[0].results, nil
}

func (s store) Fetch(parts []layout.Part) ([][]byte, error) {
	return s.namespace.values.get(s.ctx, parts)
}

func (n *Namespace) readPoints(calls [][]mvcc.Query) ([]pointResult, error) {
	found, err := n.read(slices.Concat(calls...)...)
	if err != nil {
		return nil, err
	}
	outputs := make([]pointResult, len(calls))
	for at, queries := range calls {
		outputs[at] = pointResult{&found.Head, found.Results[:len(queries)]}
		found.Results = found.Results[len(queries):]
	}
	return outputs, nil
}

// counts implements [mvcc.Counts].
type counts struct {
	cache *otter.Cache[countKey, int64]
}

type countKey struct {
	span     mvcc.Span
	revision int64
}

func newCounts() counts {
	return counts{otter.Must(&otter.Options[countKey, int64]{MaximumSize: 1024})}
}

// Count forgets the count, because each page is read only once. That leaves room for those of the next pages.
func (c counts) Count(of mvcc.Span, revision int64) (int64, bool) {
	return c.cache.Invalidate(countKey{of, revision})
}

func (c counts) SetCount(of mvcc.Span, revision, count int64) {
	c.cache.Set(countKey{of, revision}, count)
}
