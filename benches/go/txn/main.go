// This program loads accounts, or takes one sample of a workload of transactions, for the script run. It prints the sample as a
// line of JSON.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"log"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/rushkv/rushkv/benches/go/internal/sample"
)

func main() {
	name := flag.String("client", "library", "library or etcd")
	addresses := flag.String("addresses", "localhost:8080", "host:port of each node, separated by commas")
	workloadName := flag.String("workload", "transfer", "the name of a workload in workloads.go, or load")
	accounts := flag.Int("accounts", 10_000, "number of keys in the store")
	threads := flag.Int("threads", 64, "number of operations in flight")
	duration := flag.Duration("duration", 5*time.Second, "length of the sample")
	flag.Parse()

	kv, err := connect(*name, *addresses)
	if err != nil {
		log.Fatal(err)
	}
	if *workloadName == "load" {
		load(kv, *accounts)
		return
	}
	work, ok := workloads[*workloadName]
	if !ok {
		log.Fatalf("there is no workload %q", *workloadName)
	}
	if work.background != nil {
		go work.background(kv)
	}
	operation := func(ctx context.Context, _ int) error { return work.operation(ctx, kv, *accounts) }
	if err := json.NewEncoder(os.Stdout).Encode(sample.Take(operation, *threads, *duration)); err != nil {
		log.Fatal(err)
	}
}

func load(kv store, accounts int) {
	keys := []string{guard}
	for number := range accounts {
		keys = append(keys, account(number))
	}
	parts := make(chan []string)
	var writers sync.WaitGroup
	for range 8 {
		writers.Go(func() {
			for part := range parts {
				if err := kv.putAll(context.Background(), part, strconv.Itoa(openingBalance)); err != nil {
					log.Fatal(err)
				}
			}
		})
	}
	// This is etcd's limit.
	for part := range slices.Chunk(keys, 128) {
		parts <- part
	}
	close(parts)
	writers.Wait()
}
