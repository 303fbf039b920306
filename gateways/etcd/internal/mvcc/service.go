package mvcc

import (
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// The timers of leases also run while no gateway can renew them. The record layout.ServiceKey makes up for that. Gateways that serve keep it
// from expiring, but only a restart of all timers creates it. Its value is where that restart goes on, or empty once it is complete.

const (
	// restartedTimers is the number that one step restarts.
	restartedTimers = 500
	// stepTTL is how long the record outlasts a step that is not the last, without other gateways.
	stepTTL = 3 * time.Second
)

// ErrOutage means that the timers have to be restarted before any lease can run out.
var ErrOutage = status.Error(codes.Unavailable, "rushkv-etcd: the timers of the leases are being restarted after an outage")

// hasGaplessService reports whether some gateway has served all the time since the timers were restarted.
func (v *View) hasGaplessService() (bool, error) {
	record, err := v.get(v.Revision(), layout.ServiceKey)
	return record != nil && len(record.Value) == 0, err
}

// RestartTimers takes one step to give each lease its whole time again, if there has been an outage. After the last step, the record of the
// service lasts for serviceTTL.
func (b *Batch) RestartTimers(serviceTTL time.Duration) (isDone bool, err error) {
	record, err := b.get(b.Revision(), layout.ServiceKey)
	if err != nil || record != nil && len(record.Value) == 0 {
		return err == nil, err
	}
	query := Query{Start: layout.Leases, End: layout.End(layout.Leases), Limit: restartedTimers}
	if record != nil {
		query.Start = string(record.Value)
	}
	var leases []Record
	err = b.scan(b.Revision(), query, func(page []Record) error {
		if leases = append(leases, page...); len(leases) >= restartedTimers {
			return errStop
		}
		return nil
	})
	if err != nil || record == nil && len(leases) == 0 {
		return err == nil, err
	}

	var rest string
	if len(leases) >= restartedTimers {
		leases = leases[:restartedTimers]
		rest = after(leases[restartedTimers-1].Key)
		serviceTTL = max(serviceTTL, stepTTL)
	}
	for _, next := range leases {
		lease, err := layout.LeaseOf(next.Key)
		if err != nil {
			return false, corrupt(err)
		}
		ttl, err := layout.DecodeTTL(next.Value)
		if err != nil {
			return false, corrupt(err)
		}
		b.startTimer(lease, ttl)
	}
	b.write(Write{Record: Record{Key: layout.ServiceKey, Value: []byte(rest), TTL: serviceTTL}})
	return rest == "", nil
}

// Revive renews a lease whose timer was found missing, unless it has run out while a gateway served. It then returns 0.
func (b *Batch) Revive(lease int64) (time.Duration, error) {
	ttl, err := b.GrantedTTL(lease)
	if err != nil {
		return 0, err
	}
	if hasRunOut, err := b.hasRunOut(lease); hasRunOut || err != nil && err != ErrOutage {
		return 0, err
	}
	b.startTimer(lease, ttl)
	return ttl, nil
}

// hasRunOut fails with ErrOutage if the timer is missing, but that may be due to an outage.
func (v *View) hasRunOut(lease int64) (bool, error) {
	if timer, err := v.get(v.Revision(), layout.TimerKey(lease)); timer != nil || err != nil {
		return false, err
	}
	isGapless, err := v.hasGaplessService()
	if err == nil && !isGapless {
		err = ErrOutage
	}
	return isGapless, err
}

func (b *Batch) startTimer(lease int64, ttl time.Duration) {
	b.write(Write{Record: Record{Key: layout.TimerKey(lease), Value: layout.EncodeTTL(ttl), TTL: ttl}})
}
