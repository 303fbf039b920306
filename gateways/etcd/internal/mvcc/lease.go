package mvcc

import (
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
	b.startTimer(lease, ttl)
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

// Expire revokes a lease that has run out. Only a batch creates a timer, so no renewal can come in between. After an outage, the error
// is [ErrOutage].
func (b *Batch) Expire(lease int64) error {
	if _, err := b.GrantedTTL(lease); err == rpctypes.ErrGRPCLeaseNotFound {
		return nil
	} else if err != nil {
		return err
	}
	if hasRunOut, err := b.hasRunOut(lease); !hasRunOut {
		return err
	}
	_, err := b.Revoke(lease)
	return err
}

func (b *Batch) removeLease(lease int64) {
	b.remove(layout.LeaseKey(lease), len(layout.EncodeTTL(0)))
	b.write(Write{Record: Record{Key: layout.TimerKey(lease)}, IsDelete: true})
}
