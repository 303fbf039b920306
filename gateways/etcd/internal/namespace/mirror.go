package namespace

import (
	"context"
	"log/slog"
	"slices"
	"sync/atomic"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// mirror keeps the index of the newest head that this gateway has committed or followed. It may be outdated at any time: a read confirms
// the head first, and a commit depends on it.
type mirror struct {
	current atomic.Pointer[mirrored]
	// advancing contains a token while a goroutine commits or follows. So nobody reads the log for a commit of this gateway.
	advancing chan struct{}
}

type mirrored struct {
	index *mvcc.Index
	// etag is that of the head's record, or empty if the response to a commit has lost it.
	etag string
	// replaced is closed when there is a newer one.
	replaced chan struct{}
}

func (m *mirrored) version() uint64 {
	return m.index.Head().Version
}

// publish needs the token.
func (m *mirror) publish(index *mvcc.Index, etag string) {
	if before := m.current.Swap(&mirrored{index, etag, make(chan struct{})}); before != nil {
		close(before.replaced)
	}
}

// advance runs a function that may publish.
func (m *mirror) advance(run func() error) error {
	m.advancing <- struct{}{}
	defer func() { <-m.advancing }()
	return run()
}

// indexSince returns an index whose head has at least this version.
func (n *Namespace) indexSince(ctx context.Context, version uint64) (*mvcc.Index, error) {
	for {
		current := n.mirror.current.Load()
		if current.version() >= version {
			return current.index, nil
		}
		select {
		case <-current.replaced:
		case <-ctx.Done():
			return nil, ctx.Err()
		case n.mirror.advancing <- struct{}{}:
			var err error
			if n.mirror.current.Load() == current {
				_, err = n.follow(nil)
			}
			<-n.mirror.advancing
			if err != nil {
				return nil, err
			}
		}
	}
}

// follow publishes the index of the newest head, and returns it with the results of the first queries. It needs the token.
func (n *Namespace) follow(queries []mvcc.Query) (reading, error) {
	store := &followingStore{store: store{n.ctx, n}, extra: queries}
	var index *mvcc.Index
	err := mvcc.ErrOvertaken
	if current := n.mirror.current.Load(); current != nil {
		index, err = current.index.Follow(store)
		if err == mvcc.ErrOvertaken {
			slog.Warn("a compaction has removed changes that this gateway had not seen; loading all keys again")
		}
	}
	for err == mvcc.ErrOvertaken {
		index, err = mvcc.LoadIndex(store)
	}
	if err != nil {
		return reading{}, err
	}
	n.mirror.publish(index, store.last.etag)
	store.last.Index = index
	return store.last, nil
}

// followingStore adds queries to each read, as far as they fit, because any read may be the last one.
type followingStore struct {
	store
	extra []mvcc.Query
	// last has only the results of the extra queries.
	last reading
}

func (s *followingStore) Read(queries ...mvcc.Query) (layout.Head, [][]mvcc.Record, error) {
	found, err := s.namespace.read(mvcc.Fitting(slices.Concat(queries, s.extra))...)
	if err != nil {
		return layout.Head{}, nil, err
	}
	s.last = found
	s.last.Queries, s.last.Results = found.Queries[len(queries):], found.Results[len(queries):]
	return found.Head, found.Results[:len(queries)], nil
}
