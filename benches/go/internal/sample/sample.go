// Package sample measures the rate and the latency of an operation that threads repeat without a pause, or at a steady pace.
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
	return TakeTimed(Timed(operation), threads, duration)
}

// TimedOperation returns its own latency, so that it can leave out its preparation and its cleanup.
type TimedOperation func(ctx context.Context, thread int) (time.Duration, error)

// Timed counts all of an operation as its latency.
func Timed(operation func(context.Context, int) error) TimedOperation {
	return func(ctx context.Context, thread int) (time.Duration, error) {
		started := time.Now()
		err := operation(ctx, thread)
		return time.Since(started), err
	}
}

// TakeTimed is Take for an operation that measures itself.
func TakeTimed(operation TimedOperation, threads int, duration time.Duration) Sample {
	var results recorder
	var running sync.WaitGroup
	start := time.Now()
	for thread := range threads {
		running.Go(func() {
			for time.Since(start) < duration {
				results.run(operation, thread)
			}
		})
	}
	running.Wait()
	return results.summary(time.Since(start))
}

// TakePaced starts an operation in each interval until stop is closed, without waiting for the earlier ones. So a pause
// of the servers delays as many operations as it would for independent users.
func TakePaced(operation TimedOperation, interval time.Duration, stop <-chan struct{}) Sample {
	var results recorder
	var running sync.WaitGroup
	start := time.Now()
	for ticks := time.Tick(interval); ; {
		select {
		case <-ticks:
			running.Go(func() { results.run(operation, 0) })
		case <-stop:
			running.Wait()
			return results.summary(time.Since(start))
		}
	}
}

// recorder collects the results of concurrent operations.
type recorder struct {
	mu        sync.Mutex
	latencies []time.Duration
	errors    int
	anError   string
}

func (r *recorder) run(operation TimedOperation, thread int) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	latency, err := operation(ctx, thread)
	cancel()
	r.mu.Lock()
	defer r.mu.Unlock()
	if err == nil {
		r.latencies = append(r.latencies, latency)
	} else {
		r.errors++
		r.anError = err.Error()
	}
}

func (r *recorder) summary(elapsed time.Duration) Sample {
	count := len(r.latencies)
	result := Sample{Operations: count, Errors: r.errors, AnError: r.anError, Seconds: elapsed.Seconds()}
	if slices.Sort(r.latencies); count > 0 {
		result.P50 = r.latencies[count/2].Seconds() * 1000
		result.P99 = r.latencies[count*99/100].Seconds() * 1000
	}
	return result
}
