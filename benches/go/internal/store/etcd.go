package store

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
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
