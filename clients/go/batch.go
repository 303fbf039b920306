package rushkv

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// BatchResult is the result of one write in a batch.
type BatchResult struct {
	// Outcome is only valid if Err is nil.
	Outcome
	Err error
}

// Batch makes up to 4096 writes of 3 MiB in total, of which 16 can be touches. Each write succeeds or fails on its own;
// for all or nothing, use [Client.Txn]. Writes to keys with the same tag are applied in order. A write that the user
// may not make also stops those that go to the same node.
//
// It returns one result for each write. If any has failed, the error is [ErrBatchFailed], and also [ErrOutcomeUnknown] if
// that applies to one of them. With [ErrInvalidArgument], nothing was written, and there are no results.
func (c *Client) Batch(ctx context.Context, ops ...Op) ([]BatchResult, error) {
	writes, err := writesOf(ops)
	if err != nil {
		return nil, err
	}
	return observe(ctx, c, Call{Operation: "batch"}, func(c *Client) ([]BatchResult, error) {
		results := make([]BatchResult, len(ops))
		for at, result := range c.pool.WriteBatch(ctx, writes) {
			results[at] = BatchResult{outcomeOf(result.Outcome), publicError(result.Err)}
		}
		return results, summarize(results)
	})
}

// writesOf checks a batch before it is divided, so that no part of an invalid one is written.
func writesOf(ops []Op) ([]*v1.WriteOperation, error) {
	writes := make([]*v1.WriteOperation, len(ops))
	touches := 0
	for at, op := range ops {
		err := op.check()
		if writes[at] = op.asWrite(); err == nil && writes[at] == nil {
			err = invalid("a batch only takes writes; use GetMany or Txn to read")
		}
		if err != nil {
			return nil, fmt.Errorf("%w (operation %d of the batch)", err, at)
		}
		if writes[at].GetTouch() != nil {
			touches++
		}
	}
	return writes, cmp.Or(
		checkSize("the batch has", len(writes), maxBatchSize, "operations"),
		checkSize("the batch has", touches, maxBatchTouches, "touches"),
		checkSize("the batch is", proto.Size(&v1.BatchWriteRequest{Operations: writes}), maxMessageBytes, "bytes"),
	)
}

// summarize returns the error for a batch. It must not have the kind of a single failure that promises no effect.
func summarize(results []BatchResult) error {
	var worst *Error
	failures := 0
	for _, result := range results {
		if err, ok := errors.AsType[*Error](result.Err); ok {
			failures++
			if worst == nil || err.kind == ErrOutcomeUnknown {
				worst = err
			}
		}
	}
	if worst == nil {
		return nil
	}
	err := newError(ErrBatchFailed, worst.Reason, "%d of %d writes have failed: %s", failures, len(results), worst.Message)
	if err.cause = worst.cause; worst.kind == ErrOutcomeUnknown {
		err.cause = worst
	}
	return err
}

// GetMany returns the records of up to 4096 keys, in their order, with nil for a key that does not exist. To read them at
// one instant, use [Client.Txn] or [Client.Snapshot].
func (c *Client) GetMany(ctx context.Context, keys ...string) ([]*Record, error) {
	return c.getMany(ctx, keys, "")
}

// getMany reads from the snapshot with this id, unless that is empty.
func (c *Client) getMany(ctx context.Context, keys []string, snapshot string) ([]*Record, error) {
	requested := make([][]byte, len(keys))
	size := 0
	for at, key := range keys {
		if err := checkKey(key); err != nil {
			return nil, fmt.Errorf("%w (key %d of the batch)", err, at)
		}
		requested[at] = []byte(key)
		size += len(key)
	}
	err := cmp.Or(checkSize("the batch has", len(keys), maxBatchSize, "keys"), checkSize("the batch is", size, maxMessageBytes, "bytes"))
	if err != nil {
		return nil, err
	}

	found, err := observe(ctx, c, Call{Operation: "get_many"}, func(c *Client) ([]*v1.Record, error) {
		found, failure := c.pool.GetBatch(ctx, requested, snapshot)
		return found, publicError(failure)
	})
	if err != nil {
		return nil, err
	}
	records := make([]*Record, len(found))
	for at, record := range found {
		if record != nil {
			records[at] = new(recordOf(record))
		}
	}
	return records, nil
}
