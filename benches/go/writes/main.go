// This program loads keys, or takes one sample of puts or swaps, for the script run. It prints the sample as a line of JSON.
package main

import (
	"context"
	cryptorand "crypto/rand"
	"encoding/json"
	"flag"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/rushkv/rushkv/benches/go/internal/sample"
)

const valueBytes = 1000

// letters is the source of all values. They differ, so that no store can compress its log.
var letters = func() string {
	var text []byte
	for len(text) < 4<<20 {
		text = append(text, cryptorand.Text()...)
	}
	return string(text)
}()

func main() {
	name := flag.String("client", "library", "library, etcd or nats")
	addresses := flag.String("addresses", "localhost:8080", "host:port of each node, separated by commas")
	workload := flag.String("workload", "put", "put, swap or load")
	keys := flag.Int("keys", 10_000, "number of keys in the store")
	threads := flag.Int("threads", 64, "number of operations in flight")
	duration := flag.Duration("duration", 5*time.Second, "length of the sample")
	flag.Parse()

	kv, err := connect(*name, *addresses)
	if err != nil {
		log.Fatal(err)
	}
	var operation func(ctx context.Context, thread int) error
	switch *workload {
	case "load":
		fill(kv, *keys, *threads)
		return
	case "put":
		fill(kv, *threads, *threads)
		operation = func(ctx context.Context, _ int) error {
			_, err := kv.write(ctx, key(rand.N(*keys)), value(), "")
			return err
		}
	case "swap":
		versions := fill(kv, *threads, *threads)
		// After an error, the version is unknown and empty, so the thread's next write is a put.
		operation = func(ctx context.Context, thread int) (err error) {
			versions[thread], err = kv.write(ctx, key(thread), value(), versions[thread])
			return err
		}
	default:
		log.Fatalf("there is no workload %q; use put, swap or load", *workload)
	}
	if err := json.NewEncoder(os.Stdout).Encode(sample.Take(operation, *threads, *duration)); err != nil {
		log.Fatal(err)
	}
}

// fill puts the first keys, and returns their versions. This also opens the connections before a sample.
func fill(kv store, keys, threads int) []string {
	versions := make([]string, keys)
	var writers sync.WaitGroup
	for thread := range threads {
		writers.Go(func() {
			for number := thread; number < keys; number += threads {
				version, err := kv.write(context.Background(), key(number), value(), "")
				if err != nil {
					log.Fatal(err)
				}
				versions[number] = version
			}
		})
	}
	writers.Wait()
	return versions
}

func key(number int) string {
	return "key/" + strconv.Itoa(number)
}

func value() string {
	return letters[rand.N(len(letters)-valueBytes):][:valueBytes]
}
