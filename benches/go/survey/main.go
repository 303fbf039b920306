// This program prepares data, or takes one sample of a workload, for benches/run survey. It prints its result as JSON.
//
// Its commands are:
//
//	load       write the records, and print one of the keys
//	print      print the records as JSON lines, without a store
//	count      print the number of keys with the prefix
//	sample     repeat the workload for the duration
//	pace       print a line, and then start the workload at a steady rate until stdin is closed
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"time"

	"github.com/rushkv/rushkv/benches/go/internal/sample"
	"github.com/rushkv/rushkv/benches/go/internal/store"
)

// warmUp opens the connections, and lets the library find the leaders.
const warmUp = 200 * time.Millisecond

var (
	command   = flag.String("command", "sample", "load, print, count, sample or pace")
	client    = flag.String("client", "library", "library, etcd, rushkv-http or etcd-http")
	addresses = flag.String("addresses", "localhost:8080", "host:port of each node, separated by commas")
	workload  = flag.String("workload", "get", "get, put, list, count, batch, get-many, lock, watch-open or watch-put")
	threads   = flag.Int("threads", 1, "number of operations in flight")
	watchers  = flag.Int("watchers", 500, "number of watchers in watch-put")
	duration  = flag.Duration("duration", 2*time.Second, "length of the sample")
	interval  = flag.Duration("interval", time.Millisecond, "time between the operations of pace")
)

func main() {
	var data dataSet
	flag.StringVar(&data.prefix, "prefix", "data/", "prefix of the keys")
	flag.IntVar(&data.keys, "keys", 10_000, "number of keys, a multiple of 10")
	flag.IntVar(&data.valueBytes, "value-bytes", 100, "size of each value")
	flag.Parse()
	if err := run(data); err != nil {
		log.Fatal(err)
	}
}

func run(data dataSet) error {
	if *command == "print" {
		return data.print(os.Stdout)
	}
	kv, err := store.ConnectBasic(*client, *addresses)
	if err != nil {
		return err
	}
	result, err := execute(kv, data)
	if err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(result)
}

func execute(kv store.Basic, data dataSet) (any, error) {
	switch *command {
	case "load":
		library, ok := kv.(store.Full)
		if !ok {
			return nil, fmt.Errorf("the client %s does not load records; use a library", *client)
		}
		return data.key(data.keys - 1), data.load(library)
	case "count":
		return kv.Count(context.Background(), data.prefix)
	case "sample", "pace":
		return measure(kv, data)
	}
	return nil, fmt.Errorf("there is no command %q; use load, print, count, sample or pace", *command)
}

func measure(kv store.Basic, data dataSet) (sample.Sample, error) {
	operation, err := prepare(*workload, kv, data)
	if err != nil {
		return sample.Sample{}, err
	}
	if first := sample.TakeTimed(operation, *threads, warmUp); first.Errors > 0 {
		return first, fmt.Errorf("the warm-up has failed: %s", first.AnError)
	}
	if *command == "sample" {
		return sample.TakeTimed(operation, *threads, *duration), nil
	}
	stop := make(chan struct{})
	go func() {
		defer close(stop)
		_, _ = io.Copy(io.Discard, os.Stdin)
	}()
	fmt.Println("started")
	return sample.TakePaced(operation, *interval, stop), nil
}
