// This program takes one sample for the script compare, and prints the calls per second. Any failed call ends it.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	rushkv "github.com/rushkv/rushkv/clients/go"
	"github.com/rushkv/rushkv/clients/go/rushkvv1"
)

const (
	goroutines = 256
	keys       = 100_000
	valueBytes = 128
	timeout    = 10 * time.Second
	warmUp     = time.Second
)

var (
	value      = strings.Repeat("x", valueBytes)
	errMissing = errors.New("a key is missing; run the work fill first")
)

type call func(ctx context.Context, goroutine int, key string) error

// client makes linearizable gets.
type client struct{ put, get call }

func library(addresses string) (client, error) {
	kv, err := rushkv.New(rushkv.Config{URL: addresses})
	return client{
		put: func(ctx context.Context, _ int, key string) error {
			_, err := kv.Put(ctx, key, value)
			return err
		},
		get: func(ctx context.Context, _ int, key string) error {
			_, err := kv.Get(ctx, key)
			return err
		},
	}, err
}

// generated has one connection to each node, and each goroutine stays with one node.
func generated(addresses string) (client, error) {
	var nodes []rushkvv1.KvClient
	for address := range strings.SplitSeq(addresses, ",") {
		connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			return client{}, err
		}
		nodes = append(nodes, rushkvv1.NewKvClient(connection))
	}
	return client{
		put: func(ctx context.Context, goroutine int, key string) error {
			_, err := nodes[goroutine%len(nodes)].Put(ctx, &rushkvv1.PutRequest{Key: []byte(key), Value: []byte(value)})
			return err
		},
		get: func(ctx context.Context, goroutine int, key string) error {
			response, err := nodes[goroutine%len(nodes)].Get(ctx, &rushkvv1.GetRequest{Key: []byte(key)})
			if err == nil && response.Record == nil {
				return errMissing
			}
			return err
		},
	}, nil
}

// etcd uses the defaults of clientv3, which spreads the calls over all nodes.
func etcd(addresses string) (client, error) {
	kv, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(addresses, ",")})
	return client{
		put: func(ctx context.Context, _ int, key string) error {
			_, err := kv.Put(ctx, key, value)
			return err
		},
		get: func(ctx context.Context, _ int, key string) error {
			response, err := kv.Get(ctx, key)
			if err == nil && len(response.Kvs) == 0 {
				return errMissing
			}
			return err
		},
	}, err
}

// run makes calls until nextKey returns false, and returns their rate.
func run(do call, nextKey func() (int, bool)) float64 {
	var calls atomic.Int64
	var running sync.WaitGroup
	started := time.Now()
	for goroutine := range goroutines {
		running.Go(func() {
			for key, ok := nextKey(); ok; key, ok = nextKey() {
				ctx, cancel := context.WithTimeout(context.Background(), timeout)
				if err := do(ctx, goroutine, fmt.Sprintf("%08d", key)); err != nil {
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

	connect := map[string]func(string) (client, error){"library": library, "generated": generated, "etcd": etcd}[*name]
	if connect == nil {
		log.Fatalf("there is no client %q; use library, generated or etcd", *name)
	}
	c, err := connect(*addresses)
	if err != nil {
		log.Fatal(err)
	}
	switch do := map[string]call{"puts": c.put, "gets": c.get}[*work]; {
	case *work == "fill":
		fmt.Println(run(c.put, eachKeyOnce()))
	case do != nil:
		run(do, randomKeysFor(warmUp))
		fmt.Println(run(do, randomKeysFor(*duration)))
	default:
		log.Fatalf("there is no work %q; use fill, puts or gets", *work)
	}
}
