// This program loads the records of YCSB, or takes one sample of a workload, for the script run. It prints the sample as a line of
// JSON, after a line from the generator.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"log"
	"os"
	"time"

	"github.com/rushkv/rushkv/benches/go/internal/store"
)

func main() {
	name := flag.String("client", "library", "library, generated or etcd")
	addresses := flag.String("addresses", "localhost:8080", "host:port of each node, separated by commas")
	mix := flag.String("workload", "A", "a letter from A to F")
	records := flag.Int("records", 100_000, "number of records in the store")
	isUniform := flag.Bool("uniform", false, "choose all keys with the same probability")
	isLoad := flag.Bool("load", false, "insert the records, instead of taking a sample")
	var p pace
	flag.IntVar(&p.threads, "threads", 256, "number of operations in flight")
	flag.DurationVar(&p.duration, "duration", 8*time.Second, "length of the sample")
	flag.Float64Var(&p.rate, "rate", 0, "operations per second, or 0 for as many as possible")
	flag.Parse()

	client, err := store.Connect(*name, *addresses)
	if err != nil {
		log.Fatal(err)
	}
	workload, err := newWorkload(*mix, *records, *isUniform)
	if err != nil {
		log.Fatal(err)
	}
	if *isLoad {
		err = load(workload, client, *records)
	} else {
		connect(client)
		err = json.NewEncoder(os.Stdout).Encode(measure(workload, client, p))
	}
	if err != nil {
		log.Fatal(err)
	}
}

// connect makes a few calls, so that the sample includes neither handshakes nor the discovery of the nodes.
func connect(client store.Store) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	for started := time.Now(); time.Since(started) < 300*time.Millisecond; time.Sleep(time.Millisecond) {
		// The sample reports it if the store does not work.
		_, _ = client.Get(ctx, "none")
	}
}
