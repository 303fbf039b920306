package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/rushkv/rushkv/benches/go/internal/sample"
	"github.com/rushkv/rushkv/benches/go/internal/store"
)

// openWatch measures the time until a watch is established. Closing it does not count.
func openWatch(kv store.Full, data dataSet) (sample.TimedOperation, error) {
	// This checks that an established watch misses no put. That watch stays open, which is etcd's best case: its client
	// would otherwise close its stream, and open a new one for each watch.
	put, err := putToWatchers(kv, data, 1)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if _, err := put(ctx, 0); err != nil {
		return nil, err
	}
	return func(ctx context.Context, _ int) (time.Duration, error) {
		ctx, closeWatch := context.WithCancel(ctx)
		defer closeWatch()
		prefix := freshPrefix(data.prefix)
		started := time.Now()
		_, err := kv.Watch(ctx, prefix)
		return time.Since(started), err
	}, nil
}

// putToWatchers measures the time from the start of a put until each watcher has it. It supports one thread.
func putToWatchers(kv store.Full, data dataSet, watchers int) (sample.TimedOperation, error) {
	type delivery struct {
		value string
		err   error
	}
	prefix := freshPrefix("watched/")
	deliveries := make(chan delivery, watchers)
	for range watchers {
		next, err := kv.Watch(context.Background(), prefix)
		if err != nil {
			return nil, err
		}
		go func() {
			for {
				value, err := next()
				if deliveries <- (delivery{value, err}); err != nil {
					return
				}
			}
		}()
	}
	return sample.Timed(func(ctx context.Context, _ int) error {
		value := randomText(data.valueBytes)
		if err := kv.Put(ctx, prefix+"key", value); err != nil {
			return err
		}
		for received := range watchers {
			select {
			case got := <-deliveries:
				if got.err != nil {
					return got.err
				}
				if got.value != value {
					return errors.New("a watcher has received a wrong value")
				}
			case <-ctx.Done():
				return fmt.Errorf("only %d of %d watchers have received the put", received, watchers)
			}
		}
		return nil
	}), nil
}
