package rushkv

import (
	"context"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
)

// The pauses after the first, the second and each later conflict last up to this many runs. Runs get slower when they queue for locks,
// so the more clients compete, the longer they pause.
var pauseRuns = [...]time.Duration{1, 4, 16}

// Transact runs a function that reads and writes keys as if no other client existed.
//
// All its reads see one state, and its own writes. These take effect together when it returns nil. If anything that it has read has
// changed by then, it runs again, so it should have no other effects. If it returns an error, nothing is written, and
// Transact returns that error.
//
// The error is [ErrConditionFailed] if others kept changing the keys until the deadline, which covers all runs.
func (c *Client) Transact(ctx context.Context, body func(tx *Tx) error) error {
	_, err := observe(ctx, c, Call{Operation: "transact"}, func(c *Client) (any, error) { return nil, c.transact(ctx, body) })
	return err
}

func (c *Client) transact(ctx context.Context, body func(tx *Tx) error) error {
	ctx, cancel := c.limit(ctx)
	defer cancel()
	deadline, _ := ctx.Deadline()
	for conflicts := 0; ; conflicts++ {
		started := time.Now()
		tx := &Tx{txn: c.Txn(ctx), records: map[string]*Record{}}
		if isFinal, err := tx.finish(body(tx)); isFinal {
			return err
		}
		run := time.Since(started)
		spare := time.Until(deadline) - run
		// The pause shrinks towards the deadline, so those who have waited longest try most often.
		longest := min(pauseRuns[min(conflicts, len(pauseRuns)-1)]*run, spare/4)
		// A run that the deadline cuts short could leave its outcome unknown.
		if spare < 0 || !transport.Sleep(ctx, longest-rand.N(longest/2+1)) {
			err := conflict()
			err.cause = transport.ErrorOf(ctx)
			return err
		}
	}
}

func conflict() *Error {
	return newError(ErrConditionFailed, transport.PreconditionFailed, "others have changed what the transaction read; nothing was written")
}

// Tx is one run of the function of [Client.Transact], and is only valid until that returns. A record that the function has
// written has no revisions and no ETag yet.
//
// If a read fails, return its error. The function then runs again if the cause is a conflict.
type Tx struct {
	mu sync.Mutex
	// txn has one condition for each read, and the required ones.
	txn Txn
	// required contains the positions of the conditions from Require.
	required []int
	// records has the results of the gets, without the function's writes.
	records     map[string]*Record
	writes      []Op
	hasConflict bool
	// failure is any other error of a read or of the commit. It stands even if the function ignores it.
	failure error
}

// Get returns the record of a key, or [ErrNotFound].
func (tx *Tx) Get(key string) (Record, error) {
	found, err := tx.GetMany(key)
	switch {
	case err != nil:
		return Record{}, err
	case found[0] == nil:
		return Record{}, notFound(key)
	}
	return *found[0], nil
}

// GetMany reads several keys with one call. It returns their records in the same order, with nil for a key that does not
// exist.
func (tx *Tx) GetMany(keys ...string) ([]*Record, error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	var gets []Op
	for _, key := range slices.Compact(slices.Sorted(slices.Values(keys))) {
		if _, isKnown := tx.records[key]; !isKnown {
			gets = append(gets, OpGet(key))
		}
	}
	for at, result := range tx.read(gets...) {
		key := gets[at].key
		if len(result.Records) == 0 {
			tx.records[key], tx.txn = nil, tx.txn.If(Absent(key))
		} else {
			tx.records[key], tx.txn = &result.Records[0], tx.txn.If(HasETag(key, result.Records[0].ETag))
		}
	}
	found := make([]*Record, len(keys))
	for at, key := range keys {
		found[at] = tx.withWrites(key, tx.records[key])
	}
	if err := tx.err(); err != nil {
		return nil, err
	}
	return found, nil
}

// Scan returns the first limit records of a range, or all of them if limit is 0. The range must be within one tag, such as
// Prefix("{jobs}/").
func (tx *Tx) Scan(keys Keys, limit int) ([]Record, error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	asked := limit
	for _, write := range tx.writes {
		// Each delete may take away one of the records.
		if limit > 0 && asked < math.MaxInt32 && write.message.GetDelete() != nil && keys.contains(write.key) {
			asked++
		}
	}
	results := tx.read(OpScan(keys, WithLimit(asked)))
	if err := tx.err(); err != nil {
		return nil, err
	}
	stored := results[0].Records
	if asked > 0 && len(stored) == asked {
		// Keys beyond the limit were not read, so they may change.
		keys.end = Key(stored[asked-1].Key).end
	}
	// Each later write to the tag has a higher revision than any of its records.
	var newest uint64
	byKey := map[string]*Record{}
	for _, write := range tx.writes {
		if keys.contains(write.key) {
			byKey[write.key] = nil
		}
	}
	for _, record := range stored {
		newest = max(newest, record.ModRevision)
		byKey[record.Key] = &record
	}
	tx.txn = tx.txn.If(unchanged(keys, len(stored), newest))

	var found []Record
	for _, key := range slices.Sorted(maps.Keys(byKey)) {
		if record := tx.withWrites(key, byKey[key]); record != nil && (limit == 0 || len(found) < limit) {
			found = append(found, *record)
		}
	}
	if err := tx.err(); err != nil {
		return nil, err
	}
	return found, nil
}

// Require makes the transaction depend on a condition, such as [Lock.Condition]. If it does not hold, the function does not
// run again, and [Client.Transact] fails with [ErrConditionFailed].
func (tx *Tx) Require(condition Condition) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.required = append(tx.required, len(tx.txn.conditions))
	tx.txn = tx.txn.If(condition)
}

// Put sets a key at the end of the transaction, with the options of [Client.Put].
func (tx *Tx) Put(key, value string, opts ...PutOption) {
	tx.write(OpPut(key, value, opts...))
}

// Delete deletes a key at the end of the transaction.
func (tx *Tx) Delete(key string, opts ...Precondition) {
	tx.write(OpDelete(key, opts...))
}

// Add adds to a counter at the end of the transaction. This does not read it, so it causes no conflict.
func (tx *Tx) Add(key string, delta int64, opts ...AddOption) {
	tx.write(OpAdd(key, delta, opts...))
}

// Touch makes a key expire after ttl, counted from the end of the transaction.
func (tx *Tx) Touch(key string, ttl time.Duration, opts ...Precondition) {
	tx.write(OpTouch(key, ttl, opts...))
}

// Persist removes the time to live of a key at the end of the transaction.
func (tx *Tx) Persist(key string, opts ...Precondition) {
	tx.write(OpPersist(key, opts...))
}

func (tx *Tx) write(op Op) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.writes = append(tx.writes, op)
}

// read returns one result for each operation, or none if the run has failed. It also checks the earlier reads, so that the
// function never sees a state that did not exist.
func (tx *Tx) read(ops ...Op) []OpResult {
	if len(ops) == 0 {
		return nil
	}
	results := tx.send(ops...)
	if tx.err() == nil && len(results) != len(ops) {
		tx.failure = newError(ErrUnavailable, transport.Internal, "invalid response: a read has no result")
	}
	if tx.err() != nil {
		return nil
	}
	return results
}

// withWrites returns a copy of a record, as it is after the function's writes so far. The caller may change it.
func (tx *Tx) withWrites(key string, record *Record) *Record {
	for _, write := range tx.writes {
		if write.key == key && tx.err() == nil {
			record, tx.failure = write.effectOn(record)
		}
	}
	if record == nil {
		return nil
	}
	copied := *record
	copied.Value = slices.Clone(record.Value)
	return &copied
}

// err returns why the run makes no more calls.
func (tx *Tx) err() error {
	if tx.hasConflict {
		return conflict()
	}
	return tx.failure
}

// send runs operations under all conditions, unless the run has failed. It records why it fails.
func (tx *Tx) send(ops ...Op) []OpResult {
	if tx.failure != nil || tx.hasConflict {
		return nil
	}
	response, err := tx.txn.Then(ops...).Commit()
	switch {
	case err != nil || response.Succeeded:
		tx.failure = err
	case slices.Contains(tx.required, response.FailedCondition):
		tx.failure = newError(ErrConditionFailed, transport.PreconditionFailed, "a required condition does not hold; nothing was written")
	default:
		tx.hasConflict = true
	}
	return response.Results
}

// finish commits the writes, unless the function has failed. The result is not final after a conflict.
func (tx *Tx) finish(errOfBody error) (isFinal bool, err error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if errOfBody == nil && len(tx.writes)+len(tx.required) > 0 {
		tx.send(tx.writes...)
	}
	if errOfBody != nil {
		return !tx.hasConflict, errOfBody
	}
	return !tx.hasConflict, tx.failure
}
