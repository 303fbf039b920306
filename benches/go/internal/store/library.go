package store

import (
	"context"
	"errors"
	"iter"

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
	return countRecords(l.kv.Scan(ctx, rushkv.Range(start, ""), rushkv.WithLimit(limit)))
}

func (l library) List(ctx context.Context, prefix string) (int, error) {
	return countRecords(l.kv.Scan(ctx, rushkv.Prefix(prefix)))
}

// Count lists the keys. That works with any build, and checks the server's own counts independently.
func (l library) Count(ctx context.Context, prefix string) (int, error) {
	return countRecords(l.kv.Scan(ctx, rushkv.Prefix(prefix), rushkv.WithKeysOnly()))
}

func (l library) GetAll(ctx context.Context, keys []string) (int, error) {
	records, err := l.kv.GetMany(ctx, keys...)
	found := 0
	for _, record := range records {
		if record != nil {
			found++
		}
	}
	return found, err
}

func (l library) Watch(ctx context.Context, prefix string) (NextValue, error) {
	watcher, err := l.kv.Watch(ctx, rushkv.Prefix(prefix), rushkv.WithSynced())
	if err != nil {
		return nil, err
	}
	await := func(kind rushkv.EventKind) (string, error) {
		for {
			if event, err := watcher.Next(ctx); err != nil || event.Kind == kind {
				return string(event.Value), err
			}
		}
	}
	_, err = await(rushkv.EventSynced)
	return func() (string, error) { return await(rushkv.EventPut) }, err
}

func (l library) Locker(name string) (LockAndUnlock, error) {
	return func(ctx context.Context) error {
		lock, err := l.kv.Lock(ctx, name)
		if err != nil {
			return err
		}
		return lock.Unlock(ctx)
	}, nil
}

func countRecords(records iter.Seq2[rushkv.Record, error]) (int, error) {
	count := 0
	for _, err := range records {
		if err != nil {
			return count, err
		}
		count++
	}
	return count, nil
}
