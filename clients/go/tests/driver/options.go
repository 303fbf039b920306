package main

import (
	"context"
	"errors"
	"log/slog"
	"strconv"
	"sync"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

// write is any write with its options.
type write struct {
	Kind, Key, Value, If string
	Delta                int64
	TTL                  *seconds
	KeepTTL              bool `json:"keep_ttl"`
}

func optionsOf[O any](w write) []O {
	var all []any
	switch w.If {
	case "":
	case "absent":
		all = append(all, rushkv.IfAbsent())
	case "exists":
		all = append(all, rushkv.IfExists())
	default:
		all = append(all, rushkv.IfETag(w.If))
	}
	if w.TTL != nil && w.Kind != "touch" {
		all = append(all, rushkv.WithTTL(w.TTL.duration()))
	}
	if w.KeepTTL {
		all = append(all, rushkv.WithKeepTTL())
	}
	var opts []O
	for _, option := range all {
		opts = append(opts, option.(O))
	}
	return opts
}

func (d *driver) write(ctx context.Context, w write) (err error) {
	switch w.Kind {
	case "put":
		_, err = d.kv.Put(ctx, w.Key, w.Value, optionsOf[rushkv.PutOption](w)...)
	case "delete":
		_, err = d.kv.Delete(ctx, w.Key, optionsOf[rushkv.Precondition](w)...)
	case "touch":
		_, err = d.kv.Touch(ctx, w.Key, w.TTL.duration(), optionsOf[rushkv.Precondition](w)...)
	case "persist":
		_, err = d.kv.Persist(ctx, w.Key, optionsOf[rushkv.Precondition](w)...)
	default:
		_, err = d.kv.Add(ctx, w.Key, w.Delta, optionsOf[rushkv.AddOption](w)...)
	}
	return err
}

func opsOf(writes []write) (ops []rushkv.Op) {
	for _, w := range writes {
		switch w.Kind {
		case "put":
			ops = append(ops, rushkv.OpPut(w.Key, w.Value, optionsOf[rushkv.PutOption](w)...))
		case "delete":
			ops = append(ops, rushkv.OpDelete(w.Key, optionsOf[rushkv.Precondition](w)...))
		case "touch":
			ops = append(ops, rushkv.OpTouch(w.Key, w.TTL.duration(), optionsOf[rushkv.Precondition](w)...))
		case "persist":
			ops = append(ops, rushkv.OpPersist(w.Key, optionsOf[rushkv.Precondition](w)...))
		default:
			ops = append(ops, rushkv.OpAdd(w.Key, w.Delta, optionsOf[rushkv.AddOption](w)...))
		}
	}
	return ops
}

func (d *driver) batch(ctx context.Context, r request) (outcomes []string, err error) {
	results, err := d.kv.Batch(ctx, opsOf(r.Then)...)
	if err != nil && !errors.Is(err, rushkv.ErrBatchFailed) {
		return nil, err
	}
	for _, result := range results {
		if result.Err == nil {
			outcomes = append(outcomes, "ok")
		} else {
			outcomes = append(outcomes, kindOf(result.Err))
		}
	}
	return outcomes, nil
}

func (d *driver) txn(ctx context.Context, r request) (bool, error) {
	txn := d.kv.Txn(ctx).Then(opsOf(r.Then)...).Else(opsOf(r.Otherwise)...)
	for _, words := range r.When {
		switch key := words[1]; words[0] {
		case "exists":
			txn = txn.If(rushkv.Exists(key))
		case "absent":
			txn = txn.If(rushkv.Absent(key))
		case "value":
			txn = txn.If(rushkv.HasValue(key, words[2]))
		case "etag":
			txn = txn.If(rushkv.HasETag(key, words[2]))
		default:
			revision, _ := strconv.ParseUint(words[2], 10, 64)
			txn = txn.If(rushkv.HasCreateRevision(key, revision))
		}
	}
	response, err := txn.Commit()
	return response.Succeeded, err
}

func (d *driver) record(ctx context.Context, r request) (any, error) {
	opts := withTTL[rushkv.GetOption](r)
	if r.Stale {
		opts = append(opts, rushkv.WithStale())
	}
	record, err := d.kv.Get(ctx, r.Key, opts...)
	if errors.Is(err, rushkv.ErrNotFound) {
		return nil, nil
	}
	return map[string]any{
		"value":           string(record.Value),
		"etag":            record.ETag,
		"create_revision": record.CreateRevision,
		"ttl":             record.TTL.Seconds(),
	}, err
}

func (d *driver) getMany(ctx context.Context, r request) ([]any, error) {
	records, err := d.kv.GetMany(ctx, r.Keys...)
	values := make([]any, len(records))
	for at, record := range records {
		if record != nil {
			values[at] = string(record.Value)
		}
	}
	return values, err
}

func (d *driver) list(ctx context.Context, r request) ([][2]string, error) {
	var opts []rushkv.ScanOption
	if r.Limit > 0 {
		opts = append(opts, rushkv.WithLimit(r.Limit))
	}
	if r.KeysOnly {
		opts = append(opts, rushkv.WithKeysOnly())
	}
	if r.Reverse {
		opts = append(opts, rushkv.WithReverse())
	}
	if r.Stale {
		opts = append(opts, rushkv.WithStale())
	}
	found := [][2]string{}
	for record, err := range d.kv.Scan(ctx, rushkv.Range(r.Start, r.End), opts...) {
		if err != nil {
			return nil, err
		}
		found = append(found, [2]string{record.Key, string(record.Value)})
	}
	return found, nil
}

// Without a limit, the soak would take a journal for a leak of the library.
const linesMax = 1000

// journal collects what the library reports. It is a handler for log/slog.
type journal struct {
	mu    sync.Mutex
	lines []string
}

func (j *journal) add(line string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if len(j.lines) == linesMax {
		j.lines = j.lines[1:]
	}
	j.lines = append(j.lines, line)
}

func (j *journal) all() []string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return append([]string{}, j.lines...)
}

func (j *journal) Handle(_ context.Context, record slog.Record) error {
	line := record.Message
	for attribute := range record.Attrs {
		line += " " + attribute.String()
	}
	j.add(line)
	return nil
}

func (j *journal) Enabled(context.Context, slog.Level) bool { return true }
func (j *journal) WithAttrs([]slog.Attr) slog.Handler       { return j }
func (j *journal) WithGroup(string) slog.Handler            { return j }
