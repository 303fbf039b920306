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
)

// timeout is the default of RushKV's library. etcd's has none.
const timeout = 5 * time.Second

type sample struct {
	Operations int     `json:"operations"`
	Errors     int     `json:"errors"`
	AnError    string  `json:"an_error"`
	Seconds    float64 `json:"seconds"`
	P50        float64 `json:"p50_ms"`
	P99        float64 `json:"p99_ms"`
}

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
	operation := func(ctx context.Context) error { return work.operation(ctx, kv, *accounts) }
	if err := json.NewEncoder(os.Stdout).Encode(measure(operation, *threads, *duration)); err != nil {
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

// measure lets each thread repeat an operation. One that has started may finish after the end, and that time counts.
func measure(operation func(context.Context) error, threads int, duration time.Duration) sample {
	var result sample
	var latencies []time.Duration
	var mu sync.Mutex
	var running sync.WaitGroup
	start := time.Now()
	for range threads {
		running.Go(func() {
			for started := time.Now(); started.Sub(start) < duration; started = time.Now() {
				ctx, cancel := context.WithTimeout(context.Background(), timeout)
				err := operation(ctx)
				cancel()
				mu.Lock()
				if err == nil {
					latencies = append(latencies, time.Since(started))
				} else {
					result.Errors++
					result.AnError = err.Error()
				}
				mu.Unlock()
			}
		})
	}
	running.Wait()
	result.Operations = len(latencies)
	result.Seconds = time.Since(start).Seconds()
	if slices.Sort(latencies); len(latencies) > 0 {
		result.P50 = latencies[len(latencies)/2].Seconds() * 1000
		result.P99 = latencies[len(latencies)*99/100].Seconds() * 1000
	}
	return result
}
