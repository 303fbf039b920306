package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	clientv3 "go.etcd.io/etcd/client/v3"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

type store interface {
	// write puts a key if it still has this version, or in any case if that is empty. It returns the new version.
	write(ctx context.Context, key, value, version string) (string, error)
}

func connect(name, addresses string) (store, error) {
	switch name {
	case "library":
		kv, err := rushkv.New(rushkv.Config{URL: addresses})
		return library{kv}, err
	case "etcd":
		kv, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(addresses, ",")})
		return etcd{kv}, err
	case "nats":
		return connectNATS(strings.Split(addresses, ","))
	}
	return nil, fmt.Errorf("there is no client %q; use library, etcd or nats", name)
}

type library struct{ kv *rushkv.Client }

func (l library) write(ctx context.Context, key, value, version string) (string, error) {
	var options []rushkv.PutOption
	if version != "" {
		options = append(options, rushkv.IfETag(version))
	}
	outcome, err := l.kv.Put(ctx, key, value, options...)
	return outcome.ETag, err
}

type etcd struct{ kv *clientv3.Client }

func (e etcd) write(ctx context.Context, key, value, version string) (string, error) {
	if version == "" {
		response, err := e.kv.Put(ctx, key, value)
		if err != nil {
			return "", err
		}
		return strconv.FormatInt(response.Header.Revision, 10), nil
	}
	revision, _ := strconv.ParseInt(version, 10, 64)
	isUnchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
	response, err := e.kv.Txn(ctx).If(isUnchanged).Then(clientv3.OpPut(key, value)).Commit()
	if err != nil {
		return "", err
	}
	if !response.Succeeded {
		return "", errors.New("the key has changed")
	}
	return strconv.FormatInt(response.Header.Revision, 10), nil
}

type bucket struct{ kv jetstream.KeyValue }

// connectNATS waits for the elections, and connects to the leader of the bucket, which is the fastest way for NATS.
func connectNATS(addresses []string) (store, error) {
	var last error
	for attempt := range 30 * len(addresses) {
		kv, err := openAtLeader(addresses[attempt%len(addresses)], len(addresses))
		if err == nil {
			return bucket{kv}, nil
		}
		last = err
		time.Sleep(100 * time.Millisecond)
	}
	return nil, last
}

// openAtLeader fails unless the server at this address leads the bucket.
func openAtLeader(address string, replicas int) (kv jetstream.KeyValue, err error) {
	connection, err := nats.Connect(address, nats.NoReconnect())
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			connection.Close()
		}
	}()
	streams, err := jetstream.New(connection)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	if kv, err = streams.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: "bench", Replicas: replicas}); err != nil {
		return nil, err
	}
	stream, err := streams.Stream(ctx, "KV_bench")
	if err != nil {
		return nil, err
	}
	if cluster := stream.CachedInfo().Cluster; cluster == nil || cluster.Leader != connection.ConnectedServerName() {
		return nil, fmt.Errorf("%s does not lead the bucket", address)
	}
	return kv, nil
}

func (b bucket) write(ctx context.Context, key, value, version string) (string, error) {
	var revision uint64
	var err error
	if version == "" {
		revision, err = b.kv.PutString(ctx, key, value)
	} else {
		revision, _ = strconv.ParseUint(version, 10, 64)
		revision, err = b.kv.Update(ctx, key, []byte(value), revision)
	}
	if err != nil {
		return "", err
	}
	return strconv.FormatUint(revision, 10), nil
}
