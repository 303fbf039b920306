package rushkv

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"runtime"
	"time"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// snapshotRenewalInterval lets a snapshot survive several failed renewals. A node keeps it for 30 seconds after a read.
const snapshotRenewalInterval = 5 * time.Second

// Snapshot keeps some keys readable as they were at one instant. Any number of goroutines can use it. It is renewed in the
// background until you close it, so you can pause between reads.
//
// A read never returns newer data. It fails with [ErrSnapshotExpired] if the snapshot was closed or could not be renewed for
// 30 seconds, if too many of its records were overwritten, or if one of its nodes has stopped or lost a replica. It fails with
// [ErrInvalidArgument] if the snapshot does not contain the keys.
type Snapshot struct {
	client       *Client
	id           string
	stopRenewals context.CancelFunc
}

// Snapshot opens a snapshot of up to 1024 ranges, at one instant during the call. Close it when you are done.
//
// If the keys keep changing, writes to them wait briefly while the snapshot is opened. Reading it delays no write.
func (c *Client) Snapshot(ctx context.Context, ranges ...Keys) (*Snapshot, error) {
	if len(ranges) == 0 {
		return nil, invalid(`the snapshot has no keys; name at least one range, such as Prefix("")`)
	}
	request := &v1.OpenSnapshotRequest{}
	for _, keys := range ranges {
		if err := keys.check(); err != nil {
			return nil, err
		}
		request.Ranges = append(request.Ranges, &v1.KeyRange{Start: []byte(keys.start), End: []byte(keys.end)})
	}
	return observe(ctx, c, Call{Operation: "snapshot"}, func(*Client) (*Snapshot, error) {
		var response v1.OpenSnapshotResponse
		if failure := c.pool.Read(ctx, v1.Kv_OpenSnapshot_FullMethodName, request, &response); failure != nil {
			return nil, publicError(failure)
		}
		return c.newSnapshot(response.Snapshot, ranges[0]), nil
	})
}

// newSnapshot renews a snapshot with reads of the first key of one of its ranges.
func (c *Client) newSnapshot(id string, keys Keys) *Snapshot {
	ctx, stop := context.WithCancel(context.Background())
	failures := c.newFailureLog("renewing a snapshot")
	renewSnapshot(ctx, func() error {
		ctx, cancel := context.WithTimeout(ctx, c.patience())
		defer cancel()
		_, err := c.unobserved.get(ctx, &v1.GetRequest{Key: []byte(cmp.Or(keys.start, "\x00")), Snapshot: id})
		if errors.Is(err, ErrNotFound) {
			err = nil
		}
		if !errors.Is(err, ErrSnapshotExpired) {
			failures.record(err)
		}
		return err
	})
	snapshot := &Snapshot{client: c, id: id, stopRenewals: stop}
	// A snapshot that nobody closes must not take the memory of its nodes for ever.
	runtime.AddCleanup(snapshot, func(stop context.CancelFunc) { stop() }, stop)
	return snapshot
}

// renewSnapshot calls read regularly, until the context, the snapshot or the client has ended. No goroutine waits in between.
func renewSnapshot(ctx context.Context, read func() error) {
	time.AfterFunc(snapshotRenewalInterval, func() {
		if ctx.Err() != nil {
			return
		}
		if err := read(); !errors.Is(err, ErrSnapshotExpired) && !isFinal(err) {
			renewSnapshot(ctx, read)
		}
	})
}

// TransactReadOnly runs a function on a snapshot of some ranges. Unlike that of [Client.Transact], it can read any number of keys,
// and no write makes it run again. It does run again if it returns [ErrSnapshotExpired], until the deadline.
func (c *Client) TransactReadOnly(ctx context.Context, ranges []Keys, body func(snapshot *Snapshot) error) error {
	deadline := c.pool.Deadline(ctx)
	run := func() error {
		snapshot, err := c.Snapshot(ctx, ranges...)
		if err != nil {
			return err
		}
		defer snapshot.Close()
		return body(snapshot)
	}
	for {
		if err := run(); !errors.Is(err, ErrSnapshotExpired) || time.Until(deadline) <= 0 {
			return err
		}
	}
}

// Get returns the record that a key had, or [ErrNotFound].
func (s *Snapshot) Get(ctx context.Context, key string) (Record, error) {
	if err := checkKey(key); err != nil {
		return Record{}, err
	}
	return s.client.get(ctx, &v1.GetRequest{Key: []byte(key), Snapshot: s.id})
}

// GetMany returns the records that up to 4096 keys had, in their order, with nil for a key that did not exist.
func (s *Snapshot) GetMany(ctx context.Context, keys ...string) ([]*Record, error) {
	return s.client.getMany(ctx, keys, s.id)
}

// Scan iterates over the records that a range had, like [Client.Scan]. The options are [WithLimit], [WithKeysOnly] and
// [WithReverse].
func (s *Snapshot) Scan(ctx context.Context, keys Keys, opts ...RangeOption) iter.Seq2[Record, error] {
	o, err := collect("Scan", opts)
	o.snapshot = s.id
	records := s.client.scan(ctx, keys, o, cmp.Or(err, keys.check()))
	return func(yield func(Record, error) bool) {
		records(yield)
		// The loop may have the last reference, without which the renewals stop.
		runtime.KeepAlive(s)
	}
}

// Close ends the snapshot. It waits for at most a second. If the cluster does not respond, the snapshot ends after 30 seconds.
func (s *Snapshot) Close() {
	s.stopRenewals()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	// The caller could do nothing about a failure.
	_ = s.client.pool.Read(ctx, v1.Kv_CloseSnapshot_FullMethodName, &v1.CloseSnapshotRequest{Snapshot: s.id}, &v1.CloseSnapshotResponse{})
}
