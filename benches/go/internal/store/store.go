// Package store gives the benchmarks one interface for each client that they compare. All reads are linearizable.
package store

import (
	"context"
	"errors"
	"fmt"
	"strings"
)

// ErrMissing is the result of a get for a key that does not exist.
var ErrMissing = errors.New("the key does not exist")

// Record is a key with its value.
type Record struct{ Key, Value string }

// Store is a client of a cluster. Any goroutine can use it. It lives as long as the process.
type Store interface {
	Put(ctx context.Context, key, value string) error
	// PutAll writes up to 128 records with one call, which is etcd's limit.
	PutAll(ctx context.Context, records []Record) error
	// Get returns the size of the value.
	Get(ctx context.Context, key string) (int, error)
	// Scan reads up to limit records with their values, beginning at start. It returns their number.
	Scan(ctx context.Context, start string, limit int) (int, error)
}

// Connect returns the client with this name: library, generated or etcd. The addresses are separated by commas.
func Connect(name, addresses string) (Store, error) {
	switch name {
	case "library":
		return connectLibrary(addresses)
	case "generated":
		return connectGenerated(strings.Split(addresses, ","))
	case "etcd":
		return connectEtcd(strings.Split(addresses, ","))
	}
	return nil, fmt.Errorf("there is no client %q; use library, generated or etcd", name)
}
