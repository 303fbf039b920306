package store

import (
	"context"
	"errors"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

// library is RushKV's own client, with its defaults.
type library struct{ kv *rushkv.Client }

func connectLibrary(addresses string) (Store, error) {
	kv, err := rushkv.New(rushkv.Config{URL: addresses})
	return library{kv}, err
}

func (l library) Put(ctx context.Context, key, value string) error {
	_, err := l.kv.Put(ctx, key, value)
	return err
}

func (l library) PutAll(ctx context.Context, records []Record) error {
	ops := make([]rushkv.Op, len(records))
	for i, record := range records {
		ops[i] = rushkv.OpPut(record.Key, record.Value)
	}
	_, err := l.kv.Batch(ctx, ops...)
	return err
}

func (l library) Get(ctx context.Context, key string) (int, error) {
	record, err := l.kv.Get(ctx, key)
	if errors.Is(err, rushkv.ErrNotFound) {
		return 0, ErrMissing
	}
	return len(record.Value), err
}

func (l library) Scan(ctx context.Context, start string, limit int) (int, error) {
	count := 0
	for _, err := range l.kv.Scan(ctx, rushkv.Range(start, ""), rushkv.WithLimit(limit)) {
		if err != nil {
			return count, err
		}
		count++
	}
	return count, nil
}
