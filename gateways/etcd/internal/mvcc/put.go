package mvcc

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// Put evaluates a request that has passed [CheckPut].
func (b *Batch) Put(r *pb.PutRequest) (*pb.PutResponse, error) {
	if err := b.checkQuota(); err != nil {
		return nil, err
	}
	return b.put(r)
}

// target returns the key of a put, unless the put is impossible.
func (v *View) target(r *pb.PutRequest) (item, error) {
	if r.Lease != 0 {
		if _, err := v.GrantedTTL(r.Lease); err != nil {
			return item{}, err
		}
	}
	old := v.newest(string(r.Key))
	if (r.IgnoreValue || r.IgnoreLease) && !old.Exists() {
		return item{}, rpctypes.ErrGRPCKeyNotFound
	}
	return old, nil
}

func (b *Batch) put(r *pb.PutRequest) (*pb.PutResponse, error) {
	old, err := b.target(r)
	if err != nil {
		return nil, err
	}
	if old.Exists() && (r.PrevKv || r.IgnoreValue) {
		loaded := []item{old}
		if err := b.loadValues(loaded, b.Revision()); err != nil {
			return nil, err
		}
		old = loaded[0]
	}

	value := r.Value
	if r.IgnoreValue {
		value = old.value
	}
	entry := layout.Entry{CreateRevision: b.head.Revision + 1, Version: old.Version + 1, Lease: r.Lease, ValueBytes: len(value)}
	if old.Exists() {
		entry.CreateRevision = old.CreateRevision
	}
	if r.IgnoreLease {
		entry.Lease = old.Lease
	}
	b.change(old, entry, value)

	response := &pb.PutResponse{Header: b.header()}
	if r.PrevKv && old.Exists() {
		response.PrevKv = old.message()
	}
	return response, nil
}
