package rushkv

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
)

// The first and the longest pause after a conflict.
const (
	firstConflictPause = time.Millisecond
	maxConflictPause   = 100 * time.Millisecond
)

// Transact runs a function that reads and writes keys as if no other client existed.
//
// All its reads see one state. Its writes take effect together when it returns nil. If anything that it has read has
// changed by then, it runs again, so it should have no other effects. If it returns an error, nothing is written, and
// Transact returns that error.
//
// The error is [ErrConditionFailed] if others kept changing the keys until the deadline, which covers all runs.
func (c *Client) Transact(ctx context.Context, body func(tx *Tx) error) error {
	ctx, cancel := c.limit(ctx)
	defer cancel()
	deadline, _ := ctx.Deadline()
	pauses := transport.NewBackoff(firstConflictPause, maxConflictPause)
	for {
		tx := &Tx{txn: c.Txn(ctx)}
		if isFinal, err := tx.finish(body(tx)); isFinal {
			return err
		}
		if pause := pauses.NextBackOff(); time.Until(deadline) < pause || !transport.Sleep(ctx, pause) {
			err := conflict()
			err.cause = transport.ErrorOf(ctx)
			return err
		}
	}
}

func conflict() *Error {
	return newError(ErrConditionFailed, transport.PreconditionFailed, "others have changed what the transaction read; nothing was written")
}

// Tx is one run of the function of [Client.Transact], and is only valid until that returns. Its writes take effect at
// the end, so read a key before you write it.
//
// If a read fails, return its error. The function then runs again if the cause is a conflict.
type Tx struct {
	mu sync.Mutex
	// txn has one condition for each read, and the required ones.
	txn Txn
	// required contains the positions of the conditions from Require.
	required    []int
	writes      []Op
	hasConflict bool
	// failure is any other error of a read or of the commit. It stands even if the function ignores it.
	failure error
}

// Get returns the record of a key, or [ErrNotFound].
func (tx *Tx) Get(key string) (Record, error) {
	found, err := tx.read(Key(key), OpGet(key), func(found []Record) Condition {
		if len(found) == 0 {
			return Absent(key)
		}
		return HasETag(key, found[0].ETag)
	})
	switch {
	case err != nil:
		return Record{}, err
	case len(found) == 0:
		return Record{}, notFound(key)
	}
	return found[0], nil
}

// Scan returns the first limit records of a range, or all of them if limit is 0. The range must be within one tag, such as
// Prefix("{jobs}/").
func (tx *Tx) Scan(keys Keys, limit int) ([]Record, error) {
	return tx.read(keys, OpScan(keys, WithLimit(limit)), func(found []Record) Condition {
		if limit > 0 && len(found) == limit {
			// Keys beyond the limit were not read, so they may change.
			keys.end = Key(found[limit-1].Key).end
		}
		// Each later write to the tag has a higher revision than any of its records.
		var newest uint64
		for _, record := range found {
			newest = max(newest, record.ModRevision)
		}
		return unchanged(keys, len(found), newest)
	})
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

// read also checks the earlier reads, so that the function never sees a state that did not exist.
func (tx *Tx) read(keys Keys, op Op, conditionFor func([]Record) Condition) ([]Record, error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	for _, write := range tx.writes {
		if tx.failure == nil && keys.contains(write.key) {
			tx.failure = invalid("the transaction has written %.64q; read it first", write.key)
		}
	}
	switch results := tx.send(op); {
	case tx.hasConflict:
		return nil, conflict()
	case tx.failure != nil:
		return nil, tx.failure
	case len(results) == 0:
		tx.failure = newError(ErrUnavailable, transport.Internal, "invalid response: a read has no result")
		return nil, tx.failure
	default:
		tx.txn = tx.txn.If(conditionFor(results[0].Records))
		return results[0].Records, nil
	}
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
