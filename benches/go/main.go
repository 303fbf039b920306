// This program takes one sample for the script compare, and prints the calls per second. Any failed call ends it.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rushkv/rushkv/benches/go/internal/store"
)

const (
	goroutines = 256
	keys       = 100_000
	valueBytes = 128
	timeout    = 10 * time.Second
	warmUp     = time.Second
)

var value = strings.Repeat("x", valueBytes)

type call func(ctx context.Context, key string) error

// run makes calls until nextKey returns false, and returns their rate.
func run(do call, nextKey func() (int, bool)) float64 {
	var calls atomic.Int64
	var running sync.WaitGroup
	started := time.Now()
	for range goroutines {
		running.Go(func() {
			for key, ok := nextKey(); ok; key, ok = nextKey() {
				ctx, cancel := context.WithTimeout(context.Background(), timeout)
				if err := do(ctx, fmt.Sprintf("%08d", key)); err != nil {
					log.Fatal(err)
				}
				cancel()
				calls.Add(1)
			}
		})
	}
	running.Wait()
	return float64(calls.Load()) / time.Since(started).Seconds()
}

func randomKeysFor(duration time.Duration) func() (int, bool) {
	end := time.Now().Add(duration)
	return func() (int, bool) { return rand.N(keys), time.Until(end) > 0 }
}

func eachKeyOnce() func() (int, bool) {
	var next atomic.Int64
	return func() (int, bool) {
		key := int(next.Add(1) - 1)
		return key, key < keys
	}
}

func main() {
	name := flag.String("client", "library", "library, generated or etcd")
	work := flag.String("work", "puts", "fill, puts or gets")
	addresses := flag.String("addresses", "localhost:8080", "host:port of each node, separated by commas")
	duration := flag.Duration("duration", 3*time.Second, "length of the sample")
	flag.Parse()

	client, err := store.Connect(*name, *addresses)
	if err != nil {
		log.Fatal(err)
	}
	put := func(ctx context.Context, key string) error { return client.Put(ctx, key, value) }
	get := func(ctx context.Context, key string) error {
		_, err := client.Get(ctx, key)
		return err
	}
	switch do := map[string]call{"puts": put, "gets": get}[*work]; {
	case *work == "fill":
		fmt.Println(run(put, eachKeyOnce()))
	case do != nil:
		run(do, randomKeysFor(warmUp))
		fmt.Println(run(do, randomKeysFor(*duration)))
	default:
		log.Fatalf("there is no work %q; use fill, puts or gets", *work)
	}
}
