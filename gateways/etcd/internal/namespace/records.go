package namespace

import (
	"context"
	"errors"
	"fmt"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

var (
	// errConflict means that the head has changed since a batch has read it. Nothing was written.
	errConflict = errors.New("another gateway has written meanwhile")
	errNoHead   = errors.New("the namespace has no head")
)

// records reads and writes the records under one prefix. Its contexts are pinned to a cluster.
type records struct {
	client *rushkv.Client
	prefix string
}

// reading is the result of one read.
type reading struct {
	mvcc.Snapshot
	// The ETag and the version of the head's record. The ETag is empty if that does not exist yet.
	etag    string
	version uint64
}

// read returns the head and the results of the queries, from one instant.
func (r records) read(ctx context.Context, queries ...mvcc.Query) (reading, error) {
	ops := []rushkv.Op{rushkv.OpGet(r.prefix + layout.HeadKey)}
	for _, query := range queries {
		ops = append(ops, r.opOfQuery(query))
	}
	response, err := r.client.Txn(ctx).Then(ops...).Commit()
	if err != nil {
		return reading{}, err
	}
	if len(response.Results[0].Records) == 0 {
		return reading{}, errNoHead
	}
	stored := response.Results[0].Records[0]
	head, err := layout.DecodeHead(stored.Value)
	if err != nil {
		return reading{}, err
	}

	snapshot := mvcc.Snapshot{Head: head, Queries: queries, Results: r.recordsOf(response.Results[1:])}
	return reading{snapshot, stored.ETag, stored.Version}, nil
}

func (r records) recordsOf(found []rushkv.OpResult) [][]mvcc.Record {
	results := make([][]mvcc.Record, len(found))
	for at, result := range found {
		results[at] = make([]mvcc.Record, len(result.Records))
		for position, record := range result.Records {
			results[at][position] = mvcc.Record{Key: record.Key[len(r.prefix):], Value: record.Value, TTL: record.TTL}
		}
	}
	return results
}

func (r records) opOfQuery(query mvcc.Query) rushkv.Op {
	keys := rushkv.Range(r.prefix+query.Start, r.prefix+query.End)
	switch {
	case !query.IsScan():
		return rushkv.OpGet(r.prefix + query.Start)
	case query.Reverse:
		return rushkv.OpScan(keys, rushkv.WithLimit(query.Limit), rushkv.WithReverse(), rushkv.WithKeysOnly())
	}
	return rushkv.OpScan(keys, rushkv.WithLimit(query.Limit))
}

// fetch returns the values of some records, with nil for one that does not exist.
func (r records) fetch(ctx context.Context, keys []string) ([][]byte, error) {
	whole := make([]string, len(keys))
	for at, key := range keys {
		whole[at] = r.prefix + key
	}
	found, err := r.client.GetMany(ctx, whole...)
	values := make([][]byte, len(keys))
	for at, record := range found {
		if record != nil {
			values[at] = record.Value
		}
	}
	return values, err
}

// commit replaces the head of a reading, makes the writes, and runs the queries, in one transaction. If the commit had to be repeated, the
// reading that it returns may have only the head.
func (r records) commit(ctx context.Context, base reading, head layout.Head, writes []mvcc.Write, queries ...mvcc.Query) (reading, error) {
	headKey := r.prefix + layout.HeadKey
	isUnchanged := rushkv.Absent(headKey)
	if base.etag != "" {
		isUnchanged = rushkv.HasETag(headKey, base.etag)
	}
	head.Version = base.version + 1
	ops := make([]rushkv.Op, 0, 1+len(writes)+len(queries))
	ops = append(ops, rushkv.OpPut(headKey, string(head.Encode())))
	for _, write := range writes {
		ops = append(ops, r.opOfWrite(write))
	}
	for _, query := range queries {
		ops = append(ops, r.opOfQuery(query))
	}
	response, err := r.client.Txn(ctx).If(isUnchanged).Then(ops...).Commit()
	if err == nil && !response.Succeeded {
		err = errConflict
	}
	committed := reading{Snapshot: mvcc.Snapshot{Head: head}, version: head.Version}
	if err == nil && !response.ResultsLost {
		committed.etag = response.Results[0].ETag
		committed.Queries, committed.Results = queries, r.recordsOf(response.Results[1+len(writes):])
	}
	return committed, err
}

func (r records) opOfWrite(write mvcc.Write) rushkv.Op {
	switch {
	case write.IsDelete:
		return rushkv.OpDelete(r.prefix + write.Key)
	case write.TTL > 0:
		return rushkv.OpPut(r.prefix+write.Key, string(write.Value), rushkv.WithTTL(write.TTL))
	}
	return rushkv.OpPut(r.prefix+write.Key, string(write.Value))
}

// putExpiring writes a record that the head does not protect.
func (r records) putExpiring(ctx context.Context, key string, value []byte, ttl time.Duration) error {
	_, err := r.client.Put(ctx, r.prefix+key, string(value), rushkv.WithTTL(ttl))
	return err
}

func (r records) delete(ctx context.Context, key string) error {
	_, err := r.client.Delete(ctx, r.prefix+key)
	return err
}

// countBytes returns what the head should say. It stops as soon as it has found more than limit.
func (r records) countBytes(ctx context.Context, head layout.Head, limit int64) (int64, error) {
	tally := layout.Tally{Swept: head.Swept}
	for _, kind := range layout.Counted {
		for record, err := range r.client.Scan(ctx, rushkv.Prefix(r.prefix+kind)) {
			if err == nil {
				err = tally.Add(record.Key[len(r.prefix):], record.Value)
			}
			if err != nil {
				return 0, fmt.Errorf("can't read the records: %w", err)
			}
			if tally.Bytes > limit {
				return tally.Bytes, nil
			}
		}
	}
	return tally.Bytes, nil
}

// unchangedStore is the store of a batch.
type unchangedStore struct {
	ctx     context.Context
	records records
	// base waits until the head that the batch starts from is stored.
	base  func() (reading, error)
	fetch func(context.Context, []layout.Part) ([][]byte, error)
	// beforeRead can end a long evaluation. It may be nil.
	beforeRead func() error
}

func (s unchangedStore) Read(queries ...mvcc.Query) (layout.Head, [][]mvcc.Record, error) {
	if s.beforeRead != nil {
		if err := s.beforeRead(); err != nil {
			return layout.Head{}, nil, err
		}
	}
	base, err := s.base()
	if err != nil {
		return layout.Head{}, nil, err
	}
	found, err := s.records.read(s.ctx, queries...)
	if err == nil && found.etag != base.etag {
		err = errConflict
	}
	return found.Head, found.Results, err
}

func (s unchangedStore) Fetch(parts []layout.Part) ([][]byte, error) {
	if len(parts) == 0 {
		return nil, nil
	}
	if _, err := s.base(); err != nil {
		return nil, err
	}
	return s.fetch(s.ctx, parts)
}
