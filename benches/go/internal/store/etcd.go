package store

import (
	"cmp"
	"context"
	"errors"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// etcd uses the defaults of clientv3, which spreads the calls over all nodes.
type etcd struct{ kv *clientv3.Client }

func connectEtcd(addresses []string) (Store, error) {
	kv, err := clientv3.New(clientv3.Config{Endpoints: addresses})
	return etcd{kv}, err
}

func (e etcd) Put(ctx context.Context, key, value string) error {
	_, err := e.kv.Put(ctx, key, value)
	return err
}

func (e etcd) PutAll(ctx context.Context, records []Record) error {
	ops := make([]clientv3.Op, len(records))
	for i, record := range records {
		ops[i] = clientv3.OpPut(record.Key, record.Value)
	}
	_, err := e.kv.Txn(ctx).Then(ops...).Commit()
	return err
}

func (e etcd) Get(ctx context.Context, key string) (int, error) {
	response, err := e.kv.Get(ctx, key)
	if err != nil {
		return 0, err
	}
	if len(response.Kvs) == 0 {
		return 0, ErrMissing
	}
	return len(response.Kvs[0].Value), nil
}

func (e etcd) Scan(ctx context.Context, start string, limit int) (int, error) {
	response, err := e.kv.Get(ctx, start, clientv3.WithFromKey(), clientv3.WithLimit(int64(limit)))
	if err != nil {
		return 0, err
	}
	return len(response.Kvs), nil
}

func (e etcd) List(ctx context.Context, prefix string) (int, error) {
	response, err := e.kv.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return 0, err
	}
	return len(response.Kvs), nil
}

func (e etcd) Count(ctx context.Context, prefix string) (int, error) {
	response, err := e.kv.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return 0, err
	}
	return int(response.Count), nil
}

func (e etcd) GetAll(ctx context.Context, keys []string) (int, error) {
	ops := make([]clientv3.Op, len(keys))
	for i, key := range keys {
		ops[i] = clientv3.OpGet(key)
	}
	response, err := e.kv.Txn(ctx).Then(ops...).Commit()
	if err != nil {
		return 0, err
	}
	found := 0
	for _, result := range response.Responses {
		found += len(result.GetResponseRange().Kvs)
	}
	return found, nil
}

func (e etcd) Watch(ctx context.Context, prefix string) (NextValue, error) {
	responses := e.kv.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	if first := <-responses; !first.Created {
		return nil, cmp.Or(first.Err(), errors.New("the watch was not created"))
	}
	var unread []*clientv3.Event
	return func() (string, error) {
		for len(unread) == 0 {
			response, isOpen := <-responses
			if !isOpen || response.Err() != nil {
				return "", cmp.Or(response.Err(), errors.New("the watch has ended"))
			}
			unread = response.Events
		}
		event := unread[0]
		unread = unread[1:]
		return string(event.Kv.Value), nil
	}, nil
}

func (e etcd) Locker(name string) (LockAndUnlock, error) {
	session, err := concurrency.NewSession(e.kv)
	if err != nil {
		return nil, err
	}
	mutex := concurrency.NewMutex(session, name)
	return func(ctx context.Context) error {
		if err := mutex.Lock(ctx); err != nil {
			return err
		}
		return mutex.Unlock(ctx)
	}, nil
}
