package rushkv

import (
	"cmp"
	"context"
	"time"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// Get returns the record of a key, or [ErrNotFound]. It reflects each write that was acknowledged before.
//
// It takes one of two options: [WithStale], or [WithTTL], which also makes the key expire after that time, as a session
// should.
func (c *Client) Get(ctx context.Context, key string, opts ...GetOption) (Record, error) {
	o, err := collect("Get", opts)
	if err := cmp.Or(checkKey(key), err); err != nil {
		return Record{}, err
	}
	if o.has(ofTTL) {
		if o.has(ofStale) {
			return Record{}, invalid("WithTTL conflicts with WithStale; use only one of them")
		}
		return observe(ctx, c, Call{"get", key}, func(c *Client) (Record, error) { return c.getAndTouch(ctx, key, o.ttl) })
	}
	return c.get(ctx, &v1.GetRequest{Key: []byte(key), Consistency: o.consistency()})
}

func (c *Client) get(ctx context.Context, get *v1.GetRequest) (Record, error) {
	key := string(get.Key)
	return observe(ctx, c, Call{"get", key}, func(c *Client) (Record, error) {
		response, failure := c.pool.Do(ctx, &v1.PipelineRequest{Call: &v1.PipelineRequest_Get{Get: get}})
		if failure != nil {
			return Record{}, publicError(failure)
		}
		if response.GetGet().Record == nil {
			return Record{}, notFound(key)
		}
		return recordOf(response.GetGet().Record), nil
	})
}

func (c *Client) getAndTouch(ctx context.Context, key string, ttl time.Duration) (Record, error) {
	response, err := c.Txn(ctx).Then(OpTouch(key, ttl), OpGet(key)).Commit()
	switch {
	case err != nil:
		return Record{}, err
	case response.ResultsLost:
		return c.Get(ctx, key)
	case len(response.Results[1].Records) == 0:
		return Record{}, notFound(key)
	}
	return response.Results[1].Records[0], nil
}

// Put sets a key. Without [WithTTL] or [WithKeepTTL], the key never expires, even if it did before. The other options are
// the preconditions [IfAbsent], [IfExists] and [IfETag].
func (c *Client) Put(ctx context.Context, key, value string, opts ...PutOption) (Outcome, error) {
	return c.write(ctx, "put", OpPut(key, value, opts...))
}

// Delete deletes a key, and reports whether it existed. The options are [IfExists] and [IfETag].
func (c *Client) Delete(ctx context.Context, key string, opts ...Precondition) (existed bool, err error) {
	outcome, err := c.write(ctx, "delete", OpDelete(key, opts...))
	return outcome.Existed, err
}

// Touch makes a key expire after ttl, and reports whether it exists. The options are [IfExists] and [IfETag].
func (c *Client) Touch(ctx context.Context, key string, ttl time.Duration, opts ...Precondition) (exists bool, err error) {
	outcome, err := c.write(ctx, "touch", OpTouch(key, ttl, opts...))
	return outcome.Existed, err
}

// Persist removes the time to live of a key, and reports whether it exists. The options are [IfExists] and [IfETag].
func (c *Client) Persist(ctx context.Context, key string, opts ...Precondition) (exists bool, err error) {
	outcome, err := c.write(ctx, "persist", OpPersist(key, opts...))
	return outcome.Existed, err
}

// Add adds to a counter, whose value is decimal text, and returns the sum. A missing key counts as 0, and [WithTTL] only
// applies to such a key. The other options are the preconditions of [Client.Put].
//
// It fails with [ErrConditionFailed] if the value is no integer, or if the sum does not fit into 64 bits.
func (c *Client) Add(ctx context.Context, key string, delta int64, opts ...AddOption) (sum int64, err error) {
	outcome, err := c.write(ctx, "add", OpAdd(key, delta, opts...))
	return outcome.Sum, err
}

func (c *Client) write(ctx context.Context, operation string, op Op) (Outcome, error) {
	if op.err != nil {
		return Outcome{}, op.err
	}
	return observe(ctx, c, Call{operation, op.key}, func(c *Client) (Outcome, error) {
		response, failure := c.pool.Do(ctx, op.asCall())
		if failure != nil {
			return Outcome{}, publicError(failure)
		}
		return outcomeOf(response), nil
	})
}
