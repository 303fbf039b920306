// Package sample measures the rate and the latency of an operation that threads repeat without a pause.
package sample

import (
	"context"
	"slices"
	"sync"
	"time"
)

// timeout is the default of RushKV's library. etcd's has none.
const timeout = 5 * time.Second

// Sample is what benches/run reads as JSON.
type Sample struct {
	Operations int     `json:"operations"`
	Errors     int     `json:"errors"`
	AnError    string  `json:"an_error"`
	Seconds    float64 `json:"seconds"`
	P50        float64 `json:"p50_ms"`
	P99        float64 `json:"p99_ms"`
}

// Take lets each thread repeat an operation, which gets the number of the thread.
// One that has started may finish after the end, and that time counts.
func Take(operation func(context.Context, int) error, threads int, duration time.Duration) Sample {
	var result Sample
	var latencies []time.Duration
	var mu sync.Mutex
	var running sync.WaitGroup
	start := time.Now()
	for thread := range threads {
		running.Go(func() {
			for started := time.Now(); started.Sub(start) < duration; started = time.Now() {
				ctx, cancel := context.WithTimeout(context.Background(), timeout)
				err := operation(ctx, thread)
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
