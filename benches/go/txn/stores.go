package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

var errGuard = errors.New("the guard has changed")

type store interface {
	putAll(ctx context.Context, keys []string, value string) error
	// transfer reads two keys, and moves 1 from the first to the second.
	transfer(ctx context.Context, keys []string, isMultiGet bool) error
	// put writes the opening balance to all keys together, on the condition that guard still has it, unless that is empty.
	put(ctx context.Context, guard string, keys []string) error
	// read gets all keys at one instant.
	read(ctx context.Context, keys []string) error
}

func connect(name, addresses string) (store, error) {
	switch name {
	case "library":
		kv, err := rushkv.New(rushkv.Config{URL: addresses})
		return library{kv}, err
	case "etcd":
		kv, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(addresses, ",")})
		return etcd{kv}, err
	}
	return nil, fmt.Errorf("there is no client %q; use library or etcd", name)
}

// balanceAfter returns the new value of the key at a position of a transfer.
func balanceAfter(value string, position int) string {
	balance, _ := strconv.Atoi(value)
	return strconv.Itoa(balance + 2*position - 1)
}

func each[Op any](keys []string, op func(key string) Op) []Op {
	ops := make([]Op, len(keys))
	for at, key := range keys {
		ops[at] = op(key)
	}
	return ops
}

type library struct{ kv *rushkv.Client }

func (l library) putAll(ctx context.Context, keys []string, value string) error {
	_, err := l.kv.Batch(ctx, each(keys, func(key string) rushkv.Op { return rushkv.OpPut(key, value) })...)
	return err
}

func (l library) transfer(ctx context.Context, keys []string, isMultiGet bool) error {
	return l.kv.Transact(ctx, func(tx *rushkv.Tx) error {
		if isMultiGet {
			// The gets below then need no call.
			if _, err := tx.GetMany(keys...); err != nil {
				return err
			}
		}
		for position, key := range keys {
			record, err := tx.Get(key)
			if err != nil {
				return err
			}
			tx.Put(key, balanceAfter(string(record.Value), position))
		}
		return nil
	})
}

func (l library) put(ctx context.Context, guard string, keys []string) error {
	value := strconv.Itoa(openingBalance)
	txn := l.kv.Txn(ctx).Then(each(keys, func(key string) rushkv.Op { return rushkv.OpPut(key, value) })...)
	if guard != "" {
		txn = txn.If(rushkv.HasValue(guard, value))
	}
	response, err := txn.Commit()
	if err == nil && !response.Succeeded {
		return errGuard
	}
	return err
}

func (l library) read(ctx context.Context, keys []string) error {
	_, err := l.kv.Txn(ctx).Then(each(keys, rushkv.OpGet)...).Commit()
	return err
}

type etcd struct{ kv *clientv3.Client }

func (e etcd) putAll(ctx context.Context, keys []string, value string) error {
	_, err := e.kv.Txn(ctx).Then(each(keys, func(key string) clientv3.Op { return clientv3.OpPut(key, value) })...).Commit()
	return err
}

func (e etcd) transfer(ctx context.Context, keys []string, isMultiGet bool) error {
	apply := func(stm concurrency.STM) error {
		if isMultiGet {
			stm.Get(keys...)
		}
		for position, key := range keys {
			stm.Put(key, balanceAfter(stm.Get(key), position))
		}
		return nil
	}
	// The default isolation fails on a member that lags behind.
	_, err := concurrency.NewSTM(e.kv, apply, concurrency.WithAbortContext(ctx), concurrency.WithIsolation(concurrency.RepeatableReads))
	return err
}

func (e etcd) put(ctx context.Context, guard string, keys []string) error {
	value := strconv.Itoa(openingBalance)
	txn := e.kv.Txn(ctx)
	if guard != "" {
		txn = txn.If(clientv3.Compare(clientv3.Value(guard), "=", value))
	}
	response, err := txn.Then(each(keys, func(key string) clientv3.Op { return clientv3.OpPut(key, value) })...).Commit()
	if err == nil && !response.Succeeded {
		return errGuard
	}
	return err
}

func (e etcd) read(ctx context.Context, keys []string) error {
	_, err := e.kv.Txn(ctx).Then(each(keys, func(key string) clientv3.Op { return clientv3.OpGet(key) })...).Commit()
	return err
}
