// This program takes one sample with clientv3, for benches/run etcd-gateway, and prints it as a line of JSON.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var (
	addresses = flag.String("addresses", "localhost:2379", "host:port of each server, separated by commas")
	operation = flag.String("operation", "get", "fill, put, get, first, list or delete")
	keys      = flag.Int("keys", 100_000, "number of keys, which are all equally likely")
	threads   = flag.Int("threads", 64, "number of puts or gets in flight")
	duration  = flag.Duration("duration", 8*time.Second, "length of a sample of puts or gets")
	pause     = flag.Duration("pause", 0, "time for which a thread waits after each call")
)

const (
	prefix     = "/bench/"
	valueBytes = 1000
	// pageKeys is what kubectl asks for.
	pageKeys = 500
	fillKeys = 100
)

type sample struct {
	Operations int64   `json:"operations"`
	Seconds    float64 `json:"seconds"`
	// LongestSeconds is the duration of the slowest put or get.
	LongestSeconds float64 `json:"longest_seconds"`
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func key(number int) string {
	return fmt.Sprintf("%s%08d", prefix, number)
}

// value is random, so that no engine can compress it much.
func value() string {
	data := make([]byte, valueBytes)
	for at := range data {
		data[at] = byte(rand.Uint32())
	}
	return string(data)
}

func main() {
	flag.Parse()
	client := must(clientv3.New(clientv3.Config{Endpoints: strings.Split(*addresses, ",")}))
	ctx, cancel := context.WithTimeout(context.Background(), *duration+10*time.Minute)
	defer cancel()
	must(client.Get(ctx, "connect"))

	var result sample
	started := time.Now()
	switch *operation {
	case "fill":
		fill(ctx, client)
		result.Operations = int64(*keys)
	case "put":
		result = repeat(func() { must(client.Put(ctx, key(rand.N(*keys)), value())) })
	case "get":
		result = repeat(func() { must(client.Get(ctx, key(rand.N(*keys)))) })
	case "first":
		// The response has one key, and the count of half of all.
		half := clientv3.WithRange(key(*keys / 2))
		result = repeat(func() { must(client.Get(ctx, prefix, half, clientv3.WithLimit(1))) })
	case "list":
		result.Operations = list(ctx, client)
	case "delete":
		result.Operations = must(client.Delete(ctx, prefix, clientv3.WithPrefix())).Deleted
	default:
		log.Fatalf("there is no operation %q; -help lists all", *operation)
	}
	result.Seconds = time.Since(started).Seconds()
	if err := json.NewEncoder(os.Stdout).Encode(result); err != nil {
		log.Fatal(err)
	}
}

func fill(ctx context.Context, client *clientv3.Client) {
	for first := 0; first < *keys; first += fillKeys {
		var ops []clientv3.Op
		for number := first; number < min(first+fillKeys, *keys); number++ {
			ops = append(ops, clientv3.OpPut(key(number), value()))
		}
		must(client.Txn(ctx).Then(ops...).Commit())
	}
}

func repeat(call func()) sample {
	var operations atomic.Int64
	longest := make([]time.Duration, *threads)
	end := time.Now().Add(*duration)
	var group sync.WaitGroup
	for thread := range *threads {
		group.Go(func() {
			for started := time.Now(); started.Before(end); started = time.Now() {
				call()
				operations.Add(1)
				longest[thread] = max(longest[thread], time.Since(started))
				time.Sleep(*pause)
			}
		})
	}
	group.Wait()
	return sample{Operations: operations.Load(), LongestSeconds: slices.Max(longest).Seconds()}
}

// list reads all keys in pages, at the revision of the first.
func list(ctx context.Context, client *clientv3.Client) (count int64) {
	start := prefix
	var revision int64
	for {
		page := must(client.Get(ctx, start,
			clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix)), clientv3.WithLimit(pageKeys), clientv3.WithRev(revision)))
		count += int64(len(page.Kvs))
		if !page.More {
			return count
		}
		start = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
		revision = cmp.Or(revision, page.Header.Revision)
	}
}
