package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/rushkv/rushkv/benches/go/internal/store"
)

const (
	// groupKeys is the number of keys that share a longer prefix, which the workload list reads.
	groupKeys = 10
	// By default, etcd accepts 128 operations and 1.5 MiB in a transaction.
	batchKeysMax, batchBytesMax = 128, 1 << 20
	batchesInFlight             = 8
)

// dataSet describes records with keys such as data/514e28b7/e9250490. The keys depend only on their number, so each run of
// this program finds them again, but their order is unrelated to it.
type dataSet struct {
	prefix           string
	keys, valueBytes int
}

func (d dataSet) group(number int) string {
	return fmt.Sprintf("%s%08x/", d.prefix, scramble(number))
}

func (d dataSet) key(number int) string {
	return fmt.Sprintf("%s%08x", d.group(number/groupKeys), scramble(number))
}

func (d dataSet) randomKey() string {
	return d.key(rand.N(d.keys))
}

// values returns a source of values that is cheap enough to call while the clock runs.
func (d dataSet) values() func() string {
	pool := randomText(8<<20 + d.valueBytes)
	return func() string { return pool[rand.N(len(pool)-d.valueBytes):][:d.valueBytes] }
}

func (d dataSet) load(kv store.Store) error {
	batchKeys := max(1, min(batchKeysMax, batchBytesMax/d.valueBytes))
	failures := make([]error, batchesInFlight)
	var writers sync.WaitGroup
	for writer := range batchesInFlight {
		writers.Go(func() {
			for first := writer * batchKeys; first < d.keys && failures[writer] == nil; first += batchesInFlight * batchKeys {
				failures[writer] = d.loadBatch(kv, first, min(first+batchKeys, d.keys))
			}
		})
	}
	writers.Wait()
	return errors.Join(failures...)
}

func (d dataSet) loadBatch(kv store.Store, first, end int) error {
	var records []store.Record
	for number := first; number < end; number++ {
		records = append(records, store.Record{Key: d.key(number), Value: randomText(d.valueBytes)})
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	return kv.PutAll(ctx, records)
}

// print writes the input of rushkv-cli import.
func (d dataSet) print(output io.Writer) error {
	buffered := bufio.NewWriter(output)
	for number := range d.keys {
		fmt.Fprintf(buffered, `{"key":%q,"value":"%s"}`+"\n", d.key(number), randomText(d.valueBytes))
	}
	return buffered.Flush()
}

// scramble is the finalizer of MurmurHash3. It never maps two 32-bit numbers to the same result.
func scramble(number int) uint32 {
	bits := uint32(number + 1)
	bits = (bits ^ bits>>16) * 0x85ebca6b
	bits = (bits ^ bits>>13) * 0xc2b2ae35
	return bits ^ bits>>16
}

// randomText has no repetitions for a store to compress. It is text, because JSON and command lines have to carry it.
func randomText(size int) string {
	const alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
	text := make([]byte, size)
	var bits uint64
	for i := range text {
		if i%10 == 0 {
			bits = rand.Uint64()
		}
		text[i] = alphabet[bits%64]
		bits /= 64
	}
	return string(text)
}
