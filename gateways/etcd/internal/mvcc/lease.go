package mvcc

import (
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// The bounds of etcd with its default settings, in seconds.
const (
	minLeaseTTL = 2
	maxLeaseTTL = 9_000_000_000
)

// GrantedTTL fails with etcd's error if the lease does not exist. A lease that has run out exists until it is revoked.
func (v *View) GrantedTTL(lease int64) (time.Duration, error) {
	record, err := v.get(v.Revision(), layout.LeaseKey(lease))
	if err != nil {
		return 0, err
	}
	if record == nil {
		return 0, rpctypes.ErrGRPCLeaseNotFound
	}
	ttl, err := layout.DecodeTTL(record.Value)
	if err != nil {
		return 0, corrupt(err)
	}
	return ttl, nil
}

// TimeToLive answers a request. The keys are only from one instant in a batch.
func (v *View) TimeToLive(r *pb.LeaseTimeToLiveRequest) (*pb.LeaseTimeToLiveResponse, error) {
	response := &pb.LeaseTimeToLiveResponse{Header: v.header(), ID: r.ID}
	granted, err := v.GrantedTTL(r.ID)
	if err == rpctypes.ErrGRPCLeaseNotFound {
		response.TTL = -1
		return response, nil
	} else if err != nil {
		return nil, err
	}
	response.GrantedTTL = int64(granted / time.Second)

	timer, err := v.get(v.Revision(), layout.TimerKey(r.ID))
	if timer != nil {
		response.TTL = int64(min(timer.TTL, granted) / time.Second)
	}
	if err != nil || !r.Keys {
		return response, err
	}
	return response, v.eachAttached(r.ID, "", MaxReadRecords, func(key string) error {
		response.Keys = append(response.Keys, []byte(key))
		return v.reserve(itemBytes + len(key))
	})
}

// Leases lists all leases.
func (v *View) Leases() (*pb.LeaseLeasesResponse, error) {
	response := &pb.LeaseLeasesResponse{Header: v.header()}
	return response, v.eachLease(layout.Leases, func(lease int64) error {
		response.Leases = append(response.Leases, &pb.LeaseStatus{ID: lease})
		return v.reserve(itemBytes)
	})
}

// WithoutTimer returns the leases that may have run out. [Batch.Expire] decides.
func (v *View) WithoutTimer() ([]int64, error) {
	hasTimer := map[int64]bool{}
	err := v.eachLease(layout.Timers, func(lease int64) error {
		hasTimer[lease] = true
		return nil
	})
	if err != nil {
		return nil, err
	}
	var leases []int64
	err = v.eachLease(layout.Leases, func(lease int64) error {
		if !hasTimer[lease] {
			leases = append(leases, lease)
		}
		return nil
	})
	return leases, err
}

// eachLease visits the ids of all leases, or of all timers.
func (v *View) eachLease(kind string, visit func(lease int64) error) error {
	return v.scan(v.Revision(), Query{Start: kind, End: layout.End(kind), Limit: MaxReadRecords}, func(records []Record) error {
		for _, record := range records {
			lease, err := layout.LeaseOf(record.Key)
			if err != nil {
				return corrupt(err)
			}
			if err := visit(lease); err != nil {
				return err
			}
		}
		return nil
	})
}

func (v *View) eachAttached(lease int64, start string, expected int, visit func(key string) error) error {
	prefix := layout.AttachmentKey(lease, "")
	return v.scan(v.Revision(), Query{Start: prefix + start, End: layout.End(prefix), Limit: expected}, func(records []Record) error {
		for _, record := range records {
			if err := visit(record.Key[len(prefix):]); err != nil {
				return err
			}
		}
		return nil
	})
}

// attachedItems returns up to stepKeys keys of a lease.
func (b *Batch) attachedItems(lease int64, start string) ([]item, error) {
	var keys, recordKeys []string
	err := b.eachAttached(lease, start, stepKeys, func(key string) error {
		keys = append(keys, key)
		recordKeys = append(recordKeys, layout.EntryKey(key))
		if len(keys) == stepKeys {
			return errStop
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	if err := b.prefetch(b.Revision(), recordKeys...); err != nil {
		return nil, err
	}
	items := make([]item, len(keys))
	for at, key := range keys {
		if items[at], err = b.newest(b.Revision(), key); err != nil {
			return nil, err
		}
		if items[at].Lease != lease {
			return nil, corrupt(fmt.Errorf("the key %.64q is attached to the lease %x, but does not have it", key, lease))
		}
	}
	return items, nil
}

// Grant creates a lease whose id is not 0.
func (b *Batch) Grant(lease, seconds int64) (*pb.LeaseGrantResponse, error) {
	if err := b.checkQuota(); err != nil {
		return nil, err
	}
	if seconds > maxLeaseTTL {
		return nil, rpctypes.ErrGRPCLeaseTTLTooLarge
	}
	if _, err := b.GrantedTTL(lease); err == nil {
		return nil, rpctypes.ErrGRPCLeaseExist
	} else if err != rpctypes.ErrGRPCLeaseNotFound {
		return nil, err
	}
	seconds = max(seconds, minLeaseTTL)
	ttl := time.Duration(seconds) * time.Second
	b.insert(layout.LeaseKey(lease), layout.EncodeTTL(ttl))
	b.write(Write{Record: Record{Key: layout.TimerKey(lease), Value: layout.EncodeTTL(ttl), TTL: ttl}})
	return &pb.LeaseGrantResponse{Header: b.header(), ID: lease, TTL: seconds}, nil
}

// Revoke deletes a lease with its keys. If these are many, it needs further steps, like [Batch.DeleteRange].
func (b *Batch) Revoke(lease int64) (*pb.LeaseRevokeResponse, error) {
	if _, err := b.GrantedTTL(lease); err != nil {
		return nil, err
	}
	b.head.Deletion = &layout.Deletion{Lease: lease}
	if err := b.stepDeletion(); err != nil {
		return nil, err
	}
	return &pb.LeaseRevokeResponse{Header: b.header()}, nil
}

// Expire revokes a lease if its timer has gone. Only a grant creates a timer, so no renewal can follow.
func (b *Batch) Expire(lease int64) error {
	if timer, err := b.get(b.Revision(), layout.TimerKey(lease)); timer != nil || err != nil {
		return err
	}
	if _, err := b.Revoke(lease); err != rpctypes.ErrGRPCLeaseNotFound {
		return err
	}
	return nil
}

func (b *Batch) removeLease(lease int64) {
	b.remove(layout.LeaseKey(lease), len(layout.EncodeTTL(0)))
	b.write(Write{Record: Record{Key: layout.TimerKey(lease)}, IsDelete: true})
}
