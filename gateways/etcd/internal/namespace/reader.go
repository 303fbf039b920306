package namespace

import (
	"context"
	"slices"

	"github.com/maypok86/otter/v2"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// Read evaluates a request at the newest revision. If a compaction overtakes it, it runs again.
func (n *Namespace) Read(ctx context.Context, meter *budget.Meter, hints []mvcc.Query, request func(*mvcc.View) error) error {
	store := store{ctx, n}
	hints = mvcc.Fitting(hints)
	for {
		head, results, err := store.Read(hints...)
		if err != nil {
			return err
		}
		snapshot := mvcc.Snapshot{Head: head, Queries: hints, Results: results}
		if err := request(mvcc.NewView(store, snapshot, n.counts, meter.Reserve)); err != mvcc.ErrOvertaken {
			return err
		}
		meter.Release()
	}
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

// pointResult is the result of a query for a single record.
type pointResult struct {
	head    *layout.Head
	records []mvcc.Record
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
	inputs := queries
	if len(inputs) == 0 {
		// The head comes with the result of any query.
		inputs = []mvcc.Query{{Start: layout.HeadKey}}
	}
	outputs, err := s.namespace.reads.do(s.ctx, inputs, len(inputs))
	if err != nil {
		return layout.Head{}, nil, err
	}
	results := make([][]mvcc.Record, len(queries))
	for at := range queries {
		results[at] = outputs[at].records
	}
	return *outputs[0].head, results, nil
}

func (s store) Fetch(parts []layout.Part) ([][]byte, error) {
	return s.namespace.values.get(s.ctx, parts)
}

func (n *Namespace) readPoints(queries []mvcc.Query) ([]pointResult, error) {
	found, err := n.read(queries...)
	outputs := make([]pointResult, len(found.Results))
	for at, records := range found.Results {
		outputs[at] = pointResult{&found.Head, records}
	}
	return outputs, err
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
