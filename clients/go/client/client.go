// Package client runs programs that were written for the client of the original RushKV. Change only the import line.
//
// New programs should use the package rushkv, on which this one is built.
package client

import (
	"context"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

// RushKVClient reads and writes keys. Each call retries for 5 seconds. Its errors are those of the package rushkv.
type RushKVClient struct {
	kv *rushkv.Client
}

// NewRushKVClient returns a client for host:port, or for anything else that [rushkv.Config] accepts as its URL.
func NewRushKVClient(address string) (*RushKVClient, error) {
	kv, err := rushkv.New(rushkv.Config{URL: address})
	if err != nil {
		return nil, err
	}
	return &RushKVClient{kv}, nil
}

// Put sets a key.
func (c *RushKVClient) Put(key string, value []byte) error {
	_, err := c.kv.Put(context.Background(), key, string(value))
	return err
}

// Get returns the value of a key, or [rushkv.ErrNotFound].
func (c *RushKVClient) Get(key string) ([]byte, error) {
	record, err := c.kv.Get(context.Background(), key)
	return record.Value, err
}

// Delete deletes a key. As in the original, it fails with [rushkv.ErrNotFound] if the key does not exist.
func (c *RushKVClient) Delete(key string) error {
	existed, err := c.kv.Delete(context.Background(), key)
	if err == nil && !existed {
		return rushkv.ErrNotFound
	}
	return err
}

// Close closes the connections.
func (c *RushKVClient) Close() error {
	return c.kv.Close()
}
