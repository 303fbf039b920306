// Driver runs the requests of the scenarios that all client libraries share. clients/scenarios/README.md describes them.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"log"
	"log/slog"
	"os"
	"strconv"
	"sync"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

type seconds float64

func (s seconds) duration() time.Duration {
	return time.Duration(float64(s) * float64(time.Second))
}

type request struct {
	ID, Handle                int
	Op, Key, Prefix, From, To string
	Value                     *string
	Steps                     [][]string
	Timeout                   seconds
	TTL, Wait                 *seconds
	CancelAfter               *seconds `json:"cancel_after"`
	ChangesOnly               bool     `json:"changes_only"`
	PositionOf                *int     `json:"position_of"`
	ThenPut                   string   `json:"then_put"`

	Write                           write
	Then, Otherwise                 []write
	When                            [][]string
	Keys                            []string
	Start, End                      string
	Limit                           int
	Stale, Reverse, Touches, Synced bool
	KeysOnly                        bool `json:"keys_only"`

	Separator string
	Depth     int
	Token     []byte
}

// pausedScan returns the next record of a scan.
type pausedScan func() (rushkv.Record, error, bool)

type driver struct {
	kv          *rushkv.Client
	handles     sync.Map
	logs, calls journal
}

func main() {
	// Contexts carry the timeouts of calls. This one remains for the start of watches, and for each wait of a scan.
	slack, _ := strconv.Atoi(os.Getenv("RUSHKV_SLACK"))
	d := &driver{}
	slog.SetDefault(slog.New(&d.logs))
	// slog.SetDefault has redirected this, too.
	log.SetOutput(os.Stderr)
	onCall := func(_ context.Context, call rushkv.Call) func(error) {
		return func(error) { d.calls.add(call.Operation) }
	}
	kv, err := rushkv.New(rushkv.Config{Timeout: time.Duration(max(slack, 2)) * 5 * time.Second, OnCall: onCall})
	if err != nil {
		log.Fatal(err)
	}
	defer kv.Close()
	d.kv = kv
	var writing sync.Mutex
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for input.More() {
		r := request{Handle: -1}
		if err := input.Decode(&r); err != nil {
			log.Fatal(err)
		}
		go func() {
			response := d.respond(r)
			writing.Lock()
			defer writing.Unlock()
			if err := output.Encode(response); err != nil {
				log.Fatal(err)
			}
		}()
	}
}

func (d *driver) respond(r request) map[string]any {
	timeout := r.Timeout.duration()
	if r.Op == "lock" {
		timeout = cmp.Or(r.Wait, new(seconds(time.Hour.Seconds()))).duration()
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if r.CancelAfter != nil {
		defer time.AfterFunc(r.CancelAfter.duration(), cancel).Stop()
	}
	result, err := d.run(ctx, r)
	if err != nil {
		return map[string]any{"id": r.ID, "error": kindOf(err), "message": err.Error()}
	}
	return map[string]any{"id": r.ID, "ok": result}
}

func (d *driver) run(ctx context.Context, r request) (any, error) {
	handle, _ := d.handles.Load(r.Handle)
	switch r.Op {
	case "write":
		return nil, d.write(ctx, r.Write)
	case "batch":
		return d.batch(ctx, r)
	case "txn":
		return d.txn(ctx, r)
	case "record":
		return d.record(ctx, r)
	case "get_many":
		return d.getMany(ctx, r)
	case "list":
		return d.list(ctx, r)
	case "count":
		count, err := d.kv.Count(ctx, rushkv.Range(r.Start, r.End))
		return pairOf(count), err
	case "count_by_prefix":
		return d.countByPrefix(ctx, r)
	case "delete_range":
		return d.kv.DeleteRange(ctx, rushkv.Range(r.Start, r.End))
	case "begin_deletion":
		return d.beginDeletion(ctx, r)
	case "resume_deletion":
		return d.kv.ResumeDeletion(rushkv.Range(r.Start, r.End), r.Token).Finish(ctx)
	case "live_map":
		liveMap, err := d.kv.LiveMap(context.Background(), rushkv.Prefix(r.Prefix))
		d.handles.Store(r.Handle, liveMap)
		return nil, err
	case "lookup":
		if record, ok := handle.(*rushkv.LiveMap).Get(r.Key); ok {
			return string(record.Value), nil
		}
		return nil, nil
	case "logs":
		return d.logs.all(), nil
	case "calls":
		return d.calls.all(), nil
	case "snapshot":
		snapshot, err := d.kv.Snapshot(ctx, rushkv.Prefix(r.Prefix))
		d.handles.Store(r.Handle, snapshot)
		return nil, err
	case "audit":
		if snapshot, ok := handle.(*rushkv.Snapshot); ok {
			return audit(ctx, snapshot, r.Prefix)
		}
		var values [2][]string
		err := d.kv.TransactReadOnly(ctx, []rushkv.Keys{rushkv.Prefix(r.Prefix)}, func(snapshot *rushkv.Snapshot) (err error) {
			values, err = audit(ctx, snapshot, r.Prefix)
			return err
		})
		return values, err
	case "get":
		get := func(ctx context.Context, key string) (rushkv.Record, error) { return d.kv.Get(ctx, key) }
		if snapshot, ok := handle.(*rushkv.Snapshot); ok {
			get = snapshot.Get
		}
		record, err := get(ctx, r.Key)
		if errors.Is(err, rushkv.ErrNotFound) {
			return nil, nil
		}
		return string(record.Value), err
	case "put":
		_, err := d.kv.Put(ctx, r.Key, *r.Value, withTTL[rushkv.PutOption](r)...)
		return nil, err
	case "add":
		return d.kv.Add(ctx, r.Key, 1)
	case "transfer":
		return nil, d.kv.Transact(ctx, func(tx *rushkv.Tx) error { return cmp.Or(change(tx, r.From, -1), change(tx, r.To, 1)) })
	case "take":
		return d.take(ctx, r)
	case "transact":
		var reads [][]any
		err := d.kv.Transact(ctx, func(tx *rushkv.Tx) error {
			if lock, ok := handle.(*rushkv.Lock); ok {
				tx.Require(lock.Condition())
			}
			reads = runSteps(tx, r.Steps)
			return nil
		})
		return reads, err
	case "scan":
		next, _ := iter.Pull2(d.kv.Scan(context.Background(), rushkv.Prefix(r.Prefix)))
		d.handles.Store(r.Handle, pausedScan(next))
		_, err, _ := next()
		return nil, err
	case "finish_scan":
		for count := 0; ; count++ {
			if _, err, ok := handle.(pausedScan)(); err != nil || !ok {
				return count, err
			}
		}
	case "watch":
		return nil, d.watch(ctx, r)
	case "next":
		event, err := handle.(*rushkv.Watcher).Next(ctx)
		return []string{event.Kind.String(), event.Key, string(event.Value)}, err
	case "lock":
		opts := withTTL[rushkv.LockOption](r)
		if r.Value != nil {
			opts = append(opts, rushkv.WithValue(*r.Value))
		}
		lock, err := d.kv.Lock(ctx, r.Key, opts...)
		if err != nil {
			return nil, err
		}
		d.handles.Store(r.Handle, lock)
		return lock.FencingToken(), nil
	case "register":
		registration, err := d.kv.Register(ctx, r.Key, *r.Value, withTTL[rushkv.TTLOption](r)...)
		d.handles.Store(r.Handle, registration)
		return nil, err
	case "held":
		if lock, ok := handle.(*rushkv.Lock); ok {
			return lock.Held(), nil
		}
		return handle.(*rushkv.Registration).Registered(), nil
	case "losses":
		return handle.(*rushkv.Registration).Losses(), nil
	case "close":
		d.handles.Delete(r.Handle)
		return nil, closeHandle(ctx, handle)
	}
	return nil, fmt.Errorf("unknown request %q", r.Op)
}

func audit(ctx context.Context, snapshot *rushkv.Snapshot, prefix string) (values [2][]string, err error) {
	var keys []string
	for record, err := range snapshot.Scan(ctx, rushkv.Prefix(prefix)) {
		if err != nil {
			return values, err
		}
		keys = append(keys, record.Key)
		values[0] = append(values[0], string(record.Value))
	}
	fetched, err := snapshot.GetMany(ctx, keys...)
	for _, record := range fetched {
		values[1] = append(values[1], string(record.Value))
	}
	return values, err
}

func withTTL[O any](r request) []O {
	if r.TTL == nil {
		return nil
	}
	return []O{rushkv.WithTTL(r.TTL.duration()).(O)}
}

func (d *driver) take(ctx context.Context, r request) (taken any, err error) {
	err = d.kv.Transact(ctx, func(tx *rushkv.Tx) error {
		taken = nil
		jobs, err := tx.Scan(rushkv.Prefix(r.Prefix), 1)
		if err != nil || len(jobs) == 0 {
			return err
		}
		taken = jobs[0].Key
		tx.Delete(jobs[0].Key)
		tx.Add(r.Key, 1)
		return nil
	})
	return taken, err
}

func (d *driver) watch(ctx context.Context, r request) error {
	var opts []rushkv.WatchOption
	if r.ChangesOnly {
		opts = append(opts, rushkv.WithChangesOnly())
	}
	if r.KeysOnly {
		opts = append(opts, rushkv.WithKeysOnly())
	}
	if r.Touches {
		opts = append(opts, rushkv.WithTouches())
	}
	if r.Synced {
		opts = append(opts, rushkv.WithSynced())
	}
	if r.PositionOf != nil {
		earlier, _ := d.handles.Load(*r.PositionOf)
		opts = append(opts, rushkv.WithPosition(earlier.(*rushkv.Watcher).Position()))
	}
	watcher, err := d.kv.Watch(context.Background(), rushkv.Prefix(r.Prefix), opts...)
	d.handles.Store(r.Handle, watcher)
	if err == nil && r.ThenPut != "" {
		_, err = d.kv.Put(ctx, r.ThenPut, "")
	}
	return err
}

func runSteps(tx *rushkv.Tx, steps [][]string) [][]any {
	reads := [][]any{}
	for _, step := range steps {
		values := []any{}
		switch step[0] {
		case "put":
			tx.Put(step[1], step[2])
		case "delete":
			tx.Delete(step[1])
		case "add":
			tx.Add(step[1], 1)
		case "get":
			found, _ := tx.GetMany(step[1:]...)
			for _, record := range found {
				if record == nil {
					values = append(values, nil)
				} else {
					values = append(values, string(record.Value))
				}
			}
			reads = append(reads, values)
		case "scan":
			found, _ := tx.Scan(rushkv.Prefix(step[1]), 2)
			for _, record := range found {
				values = append(values, string(record.Value))
			}
			reads = append(reads, values)
		}
	}
	return reads
}

func change(tx *rushkv.Tx, key string, amount int) error {
	record, err := tx.Get(key)
	if err != nil && !errors.Is(err, rushkv.ErrNotFound) {
		return err
	}
	balance, _ := strconv.Atoi(string(record.Value))
	tx.Put(key, strconv.Itoa(balance+amount))
	return nil
}

func closeHandle(ctx context.Context, handle any) error {
	switch handle := handle.(type) {
	case *rushkv.Lock:
		return handle.Unlock(ctx)
	case *rushkv.Registration:
		return handle.Close(ctx)
	case *rushkv.Snapshot:
		handle.Close()
	case *rushkv.Watcher:
		handle.Close()
	}
	return nil
}

func kindOf(err error) string {
	kinds := []struct {
		err  error
		name string
	}{
		{context.Canceled, "cancelled"},
		{rushkv.ErrInvalidArgument, "invalid"},
		{rushkv.ErrAccessDenied, "denied"},
		{rushkv.ErrConditionFailed, "condition"},
		{rushkv.ErrLockTaken, "condition"},
		{rushkv.ErrUnavailable, "unavailable"},
		{rushkv.ErrOutcomeUnknown, "unknown"},
		{rushkv.ErrSnapshotExpired, "expired"},
		{rushkv.ErrWatchReset, "reset"},
		{rushkv.ErrLockLost, "lost"},
	}
	for _, kind := range kinds {
		if errors.Is(err, kind.err) {
			return kind.name
		}
	}
	return "bug"
}
