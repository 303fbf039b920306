package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/pingcap/go-ycsb/pkg/ycsb"

	"github.com/rushkv/rushkv/benches/go/internal/store"
)

const (
	// callTimeout is long, so that a slow store has a high latency, and no error.
	callTimeout = time.Minute
	loadThreads = 8
	loadBatch   = 128
)

// sample is the result of one run of a workload.
type sample struct {
	counts
	// Operations counts those that have succeeded.
	Operations int     `json:"operations"`
	Errors     int     `json:"errors"`
	AnError    string  `json:"an_error"`
	Seconds    float64 `json:"seconds"`
	CPUSeconds float64 `json:"cpu_seconds"`
	P50Ms      float64 `json:"p50_ms"`
	P99Ms      float64 `json:"p99_ms"`
}

// pace says how much load a sample makes.
type pace struct {
	threads  int
	duration time.Duration
	// rate is the number of operations per second. If it is 0, each thread starts its next one when the last one has ended.
	rate float64
}

// due returns when the operation with this number starts. At a fixed rate, a stall therefore counts towards the latency of every
// operation that it delays.
func (p pace) due(started time.Time, number int64) time.Time {
	if p.rate == 0 {
		return time.Now()
	}
	return started.Add(time.Duration(float64(number) / p.rate * float64(time.Second)))
}

func measure(workload ycsb.Workload, client store.Store, p pace) sample {
	var (
		result    sample
		latencies []time.Duration
		results   sync.Mutex
		running   sync.WaitGroup
		numbers   atomic.Int64
	)
	started, cpuBefore := time.Now(), cpuTime()
	for thread := range p.threads {
		running.Go(func() {
			db, ctx := &binding{store: client}, workload.InitThread(context.Background(), thread, p.threads)
			var own []time.Duration
			var failures []error
			for {
				due := p.due(started, numbers.Add(1))
				if due.Sub(started) >= p.duration {
					break
				}
				time.Sleep(time.Until(due))
				call, cancel := context.WithTimeout(ctx, callTimeout)
				if err := workload.DoTransaction(call, db); err != nil {
					failures = append(failures, err)
				} else {
					own = append(own, time.Since(due))
				}
				cancel()
			}
			results.Lock()
			defer results.Unlock()
			result.add(db.counts)
			latencies = append(latencies, own...)
			if result.Errors += len(failures); len(failures) > 0 {
				result.AnError = failures[0].Error()
			}
		})
	}
	running.Wait()
	result.Seconds, result.CPUSeconds = time.Since(started).Seconds(), (cpuTime() - cpuBefore).Seconds()
	result.Operations = len(latencies)
	if len(latencies) > 0 {
		slices.Sort(latencies)
		result.P50Ms = latencies[len(latencies)/2].Seconds() * 1000
		result.P99Ms = latencies[len(latencies)*99/100].Seconds() * 1000
	}
	return result
}

// load inserts the first records in batches.
func load(workload ycsb.Workload, client store.Store, records int) error {
	var left atomic.Int64
	left.Store(int64(records))
	done := make(chan error, loadThreads)
	for thread := range loadThreads {
		go func() {
			db, ctx := &binding{store: client}, workload.InitThread(context.Background(), thread, loadThreads)
			var err error
			for err == nil {
				size := min(loadBatch, left.Add(-loadBatch)+loadBatch)
				if size <= 0 {
					break
				}
				call, cancel := context.WithTimeout(ctx, callTimeout)
				err = workload.DoBatchInsert(call, int(size), db)
				cancel()
			}
			done <- err
		}()
	}
	for range loadThreads {
		if err := <-done; err != nil {
			return fmt.Errorf("loading the records: %w", err)
		}
	}
	return nil
}

// cpuTime returns the CPU time of this process.
func cpuTime() time.Duration {
	var usage syscall.Rusage
	// This can only fail for invalid arguments.
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
