package store

import (
	"context"
	"fmt"
	"strings"
)

// Basic is what both the libraries and the HTTP APIs offer.
type Basic interface {
	Put(ctx context.Context, key, value string) error
	// Get returns the size of the value.
	Get(ctx context.Context, key string) (int, error)
	// List reads the records of a prefix with their values, and returns their number.
	List(ctx context.Context, prefix string) (int, error)
	// Count returns the number of keys with a prefix.
	Count(ctx context.Context, prefix string) (int, error)
}

// Full is what only the libraries offer.
type Full interface {
	Store
	Basic
	// GetAll reads up to 128 keys with one call, and returns how many of them exist.
	GetAll(ctx context.Context, keys []string) (int, error)
	// Watch returns once the store has established a watch of a prefix without keys. It lasts until the context ends.
	Watch(ctx context.Context, prefix string) (NextValue, error)
	// Locker prepares a lock, so that etcd's lease is granted only once.
	Locker(name string) (LockAndUnlock, error)
}

// NextValue waits for the next put that a watch reports, and returns its value.
type NextValue func() (string, error)

// LockAndUnlock acquires a lock, and releases it.
type LockAndUnlock func(ctx context.Context) error

// ConnectBasic returns the client with this name: library, etcd, rushkv-http or etcd-http. The first two are also Full.
func ConnectBasic(name, addresses string) (Basic, error) {
	first, _, _ := strings.Cut(addresses, ",")
	switch name {
	case "rushkv-http":
		return rushkvHTTP{"http://" + first}, nil
	case "etcd-http":
		return etcdHTTP{"http://" + first}, nil
	case "library", "etcd":
		kv, err := Connect(name, addresses)
		if err != nil {
			return nil, err
		}
		return kv.(Full), nil
	}
	return nil, fmt.Errorf("there is no client %q; use library, etcd, rushkv-http or etcd-http", name)
}

var _, _ Full = library{}, etcd{}
