package main

import (
	"context"
	"os"
	"runtime/debug"
	"runtime/metrics"
	"time"
)

const (
	// Each collection passes the whole index. So a heap of moderate size may gather this much garbage, instead of its own size.
	garbageBytes      = 128 << 20
	maxGarbagePercent = 300
	// A smaller heap is collected quickly, and many such gateways may share a machine.
	minHeapBytes = 16 << 20
)

// paceCollector runs until the context ends, unless the operator has set GOGC.
func paceCollector(ctx context.Context) {
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	percent := uint64(100)
	for ticks := time.Tick(time.Second); os.Getenv("GOGC") == "" && ctx.Err() == nil; <-ticks {
		metrics.Read(live)
		next := uint64(100)
		if bytes := live[0].Value.Uint64(); bytes >= minHeapBytes {
			next = min(max(100*garbageBytes/bytes, 100), maxGarbagePercent)
		}
		// A change stops all goroutines for a moment.
		if next != percent {
			percent = next
			debug.SetGCPercent(int(percent))
		}
	}
}
