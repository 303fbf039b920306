package main

import (
	"context"
	"fmt"
	"math/rand/v2"

	"github.com/rushkv/rushkv/benches/go/internal/sample"
	"github.com/rushkv/rushkv/benches/go/internal/store"
)

// callKeys is the number of keys in a call of batch or get-many.
const callKeys = 100

// prepare returns the operation of a workload. An operation fails if the store returns a wrong result.
func prepare(name string, kv store.Basic, data dataSet) (sample.TimedOperation, error) {
	switch name {
	case "get":
		return expecting(data.valueBytes, "bytes", func(ctx context.Context) (int, error) {
			return kv.Get(ctx, data.randomKey())
		}), nil
	case "put":
		value := data.values()
		return sample.Timed(func(ctx context.Context, _ int) error { return kv.Put(ctx, data.randomKey(), value()) }), nil
	case "list":
		return expecting(groupKeys, "records", func(ctx context.Context) (int, error) {
			return kv.List(ctx, data.group(rand.N(data.keys/groupKeys)))
		}), nil
	case "count":
		return expecting(data.keys, "keys", func(ctx context.Context) (int, error) { return kv.Count(ctx, data.prefix) }), nil
	}
	if library, ok := kv.(store.Full); ok {
		return prepareForLibrary(name, library, data)
	}
	return nil, fmt.Errorf("there is no workload %q for HTTP; use get, put, list or count", name)
}

func prepareForLibrary(name string, kv store.Full, data dataSet) (sample.TimedOperation, error) {
	switch name {
	case "batch":
		value := data.values()
		return sample.Timed(func(ctx context.Context, _ int) error {
			var records []store.Record
			for _, key := range distinctKeys(data) {
				records = append(records, store.Record{Key: key, Value: value()})
			}
			return kv.PutAll(ctx, records)
		}), nil
	case "get-many":
		return expecting(min(callKeys, data.keys), "records", func(ctx context.Context) (int, error) {
			return kv.GetAll(ctx, distinctKeys(data))
		}), nil
	case "lock":
		lockAndUnlock, err := kv.Locker(freshPrefix("locks/") + "lock")
		return sample.Timed(func(ctx context.Context, _ int) error { return lockAndUnlock(ctx) }), err
	case "watch-open":
		return openWatch(kv, data)
	case "watch-put":
		return putToWatchers(kv, data, *watchers)
	}
	return nil, fmt.Errorf("there is no workload %q; see -help", name)
}

func expecting(wanted int, unit string, read func(context.Context) (int, error)) sample.TimedOperation {
	return sample.Timed(func(ctx context.Context, _ int) error {
		got, err := read(ctx)
		if err == nil && got != wanted {
			return fmt.Errorf("got %d %s instead of %d", got, unit, wanted)
		}
		return err
	})
}

// distinctKeys picks keys from all over the data set. etcd rejects a transaction that puts a key twice.
func distinctKeys(data dataSet) []string {
	keys := make([]string, min(callKeys, data.keys))
	stride := data.keys / len(keys)
	for i := range keys {
		keys[i] = data.key(i*stride + rand.N(stride))
	}
	return keys
}

// freshPrefix returns a prefix without keys.
func freshPrefix(parent string) string {
	return fmt.Sprintf("%s%016x/", parent, rand.Uint64())
}
