package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/pingcap/go-ycsb/pkg/ycsb"

	"github.com/rushkv/rushkv/benches/go/internal/store"
)

// fields is a record as YCSB sees it.
type fields = map[string][]byte

// field is the name of the only field.
const field = "field0"

// binding passes the operations of one thread to a store, and counts what they did. It returns no values, because the generator
// would only discard them.
type binding struct {
	// The generator calls none of the other methods.
	ycsb.DB
	ycsb.BatchDB

	store store.Store
	counts
}

// counts says what a thread has done. A read-modify-write is one operation, but two calls.
type counts struct {
	Calls   int `json:"calls"`
	Missing int `json:"missing"`
	Scanned int `json:"scanned"`
	Inserts int `json:"inserts"`
}

func (c *counts) add(other counts) {
	c.Calls += other.Calls
	c.Missing += other.Missing
	c.Scanned += other.Scanned
	c.Inserts += other.Inserts
}

// Read treats a missing key as a result: the zipfian generator can draw the number after the last record.
func (b *binding) Read(ctx context.Context, _, key string, _ []string) (fields, error) {
	b.Calls++
	size, err := b.store.Get(ctx, key)
	switch {
	case errors.Is(err, store.ErrMissing):
		b.Missing++
		return nil, nil
	case err == nil && size != valueBytes:
		return nil, fmt.Errorf("the value of %s has %d bytes instead of %d", key, size, valueBytes)
	}
	return nil, err
}

func (b *binding) Scan(ctx context.Context, _, start string, limit int, _ []string) ([]fields, error) {
	b.Calls++
	count, err := b.store.Scan(ctx, start, limit)
	b.Scanned += count
	return nil, err
}

func (b *binding) Update(ctx context.Context, _, key string, values fields) error {
	b.Calls++
	return b.store.Put(ctx, key, string(values[field]))
}

func (b *binding) Insert(ctx context.Context, table, key string, values fields) error {
	b.Inserts++
	return b.Update(ctx, table, key, values)
}

func (b *binding) BatchInsert(ctx context.Context, _ string, keys []string, values []fields) error {
	records := make([]store.Record, len(keys))
	for i, key := range keys {
		records[i] = store.Record{Key: key, Value: string(values[i][field])}
	}
	return b.store.PutAll(ctx, records)
}
