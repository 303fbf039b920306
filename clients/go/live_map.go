package rushkv

import (
	"bytes"
	"context"
	"sync"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
)

// LiveMap is a local copy of some records that stays current. Reading it needs no network, and any number of goroutines can
// do so. It shows the writes of a transaction to one tag together. It does not follow touches.
type LiveMap struct {
	feed *feed

	mu        sync.RWMutex
	records   map[string]Record
	staleness error
	// changed is closed and replaced with each change.
	changed chan struct{}
}

// LiveMap copies the records of some keys, and keeps the copy current until the context ends or you close it. It recovers
// from every outage.
//
// It returns when the first copy is complete, and fails if that makes no progress for [Config.Timeout].
func (c *Client) LiveMap(ctx context.Context, keys Keys) (*LiveMap, error) {
	return observe(ctx, c, Call{Operation: "live_map"}, func(c *Client) (*LiveMap, error) { return c.liveMap(ctx, keys) })
}

func (c *Client) liveMap(ctx context.Context, keys Keys) (*LiveMap, error) {
	f, err := c.startFeed(ctx, keys, options{}, c.newFailureLog("updating a live map"))
	if err != nil {
		return nil, err
	}
	m := &LiveMap{feed: f, changed: make(chan struct{})}
	if m.records, err = m.firstCopy(); err != nil {
		m.Close()
		return nil, err
	}
	if !c.pool.Go(m.follow) {
		return nil, closed("client")
	}
	return m, nil
}

func (m *LiveMap) firstCopy() (map[string]Record, error) {
	var cause error = newError(ErrUnavailable, transport.DeadlineExceeded, "the records have not arrived in time")
	limit := m.feed.client.timeout
	timeout := time.NewTimer(limit)
	defer timeout.Stop()
	records := map[string]Record{}
	for {
		select {
		case u, ok := <-m.feed.updates:
			switch {
			case !ok:
				return nil, m.feed.failure()
			case u.kind == synced:
				return records, nil
			case isRefusal(u.err):
				return nil, u.err
			case u.kind == interrupted:
				cause = u.err
			case u.kind == reset:
				clear(records)
			case len(u.events) > 0:
				applyEvents(u.events, records)
				timeout.Reset(limit)
			}
		case <-timeout.C:
			return nil, cause
		}
	}
}

func (m *LiveMap) follow() {
	// After a reset, the new copy stays invisible until it is complete.
	var incomplete map[string]Record
	for u := range m.feed.updates {
		switch {
		case u.kind == reset:
			incomplete = map[string]Record{}
			m.change(func() {
				m.staleness = newError(ErrUnavailable, transport.Unavailable, "the watch was reset, and is copying the records")
			})
		case isRefusal(u.err):
			m.change(func() { m.staleness = u.err })
		case u.kind == interrupted:
			m.change(func() { m.staleness = lostContact(u.err) })
		case u.kind == synced:
			m.change(func() {
				if m.staleness = nil; incomplete != nil {
					m.records = incomplete
				}
			})
			incomplete = nil
		case incomplete != nil:
			applyEvents(u.events, incomplete)
		case len(u.events) > 0:
			m.change(func() { applyEvents(u.events, m.records) })
		}
	}
	m.change(func() { m.staleness = m.feed.failure() })
}

func applyEvents(events []Event, records map[string]Record) {
	for _, event := range events {
		switch event.Kind {
		case EventPut:
			records[event.Key] = event.Record
		case EventDelete, EventExpire:
			delete(records, event.Key)
		}
	}
}

func (m *LiveMap) change(edit func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	edit()
	close(m.changed)
	m.changed = make(chan struct{})
}

// Get returns a copy of the record of a key, and whether it exists.
func (m *LiveMap) Get(key string) (Record, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	record, ok := m.records[key]
	record.Value = bytes.Clone(record.Value)
	return record, ok
}

// Snapshot returns a copy of all records, by their whole keys.
func (m *LiveMap) Snapshot() map[string]Record {
	m.mu.RLock()
	defer m.mu.RUnlock()
	records := make(map[string]Record, len(m.records))
	for key, record := range m.records {
		record.Value = bytes.Clone(record.Value)
		records[key] = record
	}
	return records
}

// Err returns why the records may be outdated, or nil. The map notices a loss of contact within 10 seconds, keeps its
// records, and catches up automatically. After [ErrAccessDenied], it does so once the token has been replaced in its file, or
// the user has its rights again. It only stops if it is closed, if its context ends, or with [ErrClusterChanged].
func (m *LiveMap) Err() error {
	if err := m.feed.failure(); err != nil {
		return err
	}
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.staleness
}

// Changed returns a channel that is closed at the next change of the records or of [LiveMap.Err]. To miss none, call it
// before you read the map.
func (m *LiveMap) Changed() <-chan struct{} {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.changed
}

// Close stops following the changes. You can still read the last records.
func (m *LiveMap) Close() {
	m.feed.cancel(closed("live map"))
}
