package rushkv

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"strconv"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// Count is the result of [Client.Count].
type Count struct {
	// Keys is the number of keys.
	Keys uint64
	// Bytes is the size of these keys and their values.
	Bytes uint64
}

// Count counts the keys of a range, and their bytes. Keys that are created or deleted meanwhile may or may not be counted.
//
// The cluster counts in steps. The context limits the whole count, and [Config.Timeout] each step. If a node has a release without
// this call, the error is [ErrUnavailable], and says to upgrade the nodes.
func (c *Client) Count(ctx context.Context, keys Keys) (Count, error) {
	if err := keys.check(); err != nil {
		return Count{}, err
	}
	request := &v1.CountRequest{Start: []byte(keys.start), End: []byte(keys.end)}
	return observe(ctx, c, Call{Operation: "count"}, func(c *Client) (Count, error) {
		total, _, err := c.count(ctx, request)
		return total, err
	})
}

// CountByPrefix is like [Client.Count], but counts separately for each longer prefix that adds up to depth separators. Each key
// counts only for the longest of its prefixes, which may be prefix itself.
func (c *Client) CountByPrefix(ctx context.Context, prefix, separator string, depth int) (map[string]Count, error) {
	switch {
	case separator == "":
		return nil, invalid(`the separator is empty; use some text, such as "/"`)
	case depth < 1:
		return nil, invalid("the depth is %d; use at least 1", depth)
	}
	if err := Prefix(prefix).check(); err != nil {
		return nil, err
	}
	request := &v1.CountRequest{Prefix: []byte(prefix), Separator: []byte(separator), Depth: uint32(min(depth, math.MaxInt32))}
	return observe(ctx, c, Call{Operation: "count"}, func(c *Client) (map[string]Count, error) {
		_, parts, err := c.count(ctx, request)
		return parts, err
	})
}

func (c *Client) count(ctx context.Context, request *v1.CountRequest) (total Count, parts map[string]Count, err error) {
	parts = map[string]Count{}
	for {
		var response v1.CountResponse
		if _, failure := c.pool.Step(ctx, v1.Kv_Count_FullMethodName, request, &response); failure != nil {
			return Count{}, nil, publicError(failure)
		}
		// The total includes the earlier steps, but the prefixes do not.
		for _, part := range response.Prefixes {
			earlier := parts[string(part.Prefix)]
			parts[string(part.Prefix)] = Count{Keys: earlier.Keys + part.KeyCount, Bytes: earlier.Bytes + part.DataBytes}
		}
		if request.PageToken = response.PageToken; len(response.PageToken) == 0 {
			return Count{Keys: response.KeyCount, Bytes: response.DataBytes}, parts, nil
		}
	}
}

// DeleteRange deletes the keys of a range, and returns their number. Keys that are written after the call has begun are kept. It
// needs the rights to read and to write the whole range.
//
// The keys are deleted in small steps, so others can see a part of them. The context limits the whole deletion, and
// [Config.Timeout] each step. To continue after a failure or a crash, use [Client.BeginDeletion] instead.
//
// If it fails after any key may have been deleted, it returns the number so far, and [ErrOutcomeUnknown]. It fails with
// [ErrInvalidArgument] if the range is empty or has no bounds; to delete all keys, pass Range("\x00", ""). Like [Client.Count], it
// needs upgraded nodes.
func (c *Client) DeleteRange(ctx context.Context, keys Keys) (deleted uint64, err error) {
	if err := keys.checkDeletable(); err != nil {
		return 0, err
	}
	return observe(ctx, c, Call{Operation: "delete_range"}, func(c *Client) (uint64, error) {
		deletion, err := c.BeginDeletion(ctx, keys)
		if err != nil {
			return 0, err
		}
		return deletion.Finish(ctx)
	})
}

// BeginDeletion is like [Client.DeleteRange], but only fixes the moment after which written keys are kept. It deletes nothing yet,
// and the context only applies to this call.
func (c *Client) BeginDeletion(ctx context.Context, keys Keys) (*Deletion, error) {
	if err := keys.checkDeletable(); err != nil {
		return nil, err
	}
	deletion := &Deletion{client: c, keys: keys}
	return observe(ctx, c, Call{Operation: "delete_range"}, func(*Client) (*Deletion, error) {
		// A call without a token has no effect, so its failure leaves no doubt.
		if _, failure := deletion.send(ctx); failure != nil {
			return nil, publicError(failure)
		}
		return deletion, nil
	})
}

// ResumeDeletion continues a deletion of the same keys from any [Deletion.Token] that it has had, also in another process. It makes
// no call. If the token is damaged, or belongs to other keys or another cluster, the first step fails with [ErrInvalidArgument].
func (c *Client) ResumeDeletion(keys Keys, token []byte) *Deletion {
	return &Deletion{client: c, keys: keys, token: bytes.Clone(token)}
}

// checkDeletable refuses the range without bounds, which is what a program gets from a prefix that is not set.
func (k Keys) checkDeletable() error {
	if k == (Keys{}) {
		return invalid(`the prefix is empty, which would delete all keys; if you mean that, use Range("\x00", "")`)
	}
	return k.check()
}

// Deletion is the deletion of a range, from [Client.BeginDeletion] or [Client.ResumeDeletion]. After an error, you can call its
// methods again. Use it in one goroutine at a time. The cluster keeps nothing for it, so there is nothing to close.
type Deletion struct {
	client  *Client
	keys    Keys
	token   []byte
	deleted uint64
	// isInDoubt says whether a failed attempt may have deleted keys that are not counted yet.
	isInDoubt bool
}

// Token returns what [Client.ResumeDeletion] needs. It is empty once the deletion is complete.
func (d *Deletion) Token() []byte {
	return bytes.Clone(d.token)
}

// Complete reports whether all steps were made.
func (d *Deletion) Complete() bool {
	return len(d.token) == 0
}

// Deleted returns the number of keys that were deleted up to the last step. After [Client.ResumeDeletion], it is 0 until the first
// step, and then includes the keys before the token.
func (d *Deletion) Deleted() uint64 {
	return d.deleted
}

// Step deletes keys for up to a second, unless the deletion is complete. The context and [Config.Timeout] both limit it. If it fails
// after any key may have been deleted, the error is [ErrOutcomeUnknown], and its metadata "deleted" has the number so far.
func (d *Deletion) Step(ctx context.Context) error {
	_, err := observe(ctx, d.client, Call{Operation: "delete_range"}, func(*Client) (struct{}, error) {
		return struct{}{}, d.step(ctx)
	})
	return err
}

// Finish makes all remaining steps. It returns [Deletion.Deleted], also together with an error of [Deletion.Step].
func (d *Deletion) Finish(ctx context.Context) (deleted uint64, err error) {
	return observe(ctx, d.client, Call{Operation: "delete_range"}, func(*Client) (uint64, error) {
		var err error
		for err == nil && !d.Complete() {
			err = d.step(ctx)
		}
		return d.deleted, err
	})
}

func (d *Deletion) step(ctx context.Context) error {
	if d.Complete() {
		return nil
	}
	isInDoubt, failure := d.send(ctx)
	d.isInDoubt = d.isInDoubt || isInDoubt
	if failure == nil || !d.isInDoubt && d.deleted == 0 {
		return publicError(failure)
	}
	return publicError(&transport.Error{
		Reason:          transport.OutcomeUnknown,
		Message:         fmt.Sprintf("the deletion is incomplete after at least %d keys: %s", d.deleted, failure.Message),
		Metadata:        map[string]string{"deleted": strconv.FormatUint(d.deleted, 10)},
		MayHaveHappened: true,
		Cause:           failure.Cause,
	})
}

func (d *Deletion) send(ctx context.Context) (isInDoubt bool, failure *transport.Error) {
	request := &v1.DeleteRangeRequest{Start: []byte(d.keys.start), End: []byte(d.keys.end), PageToken: d.token}
	var response v1.DeleteRangeResponse
	isInDoubt, failure = d.client.pool.Step(ctx, v1.Kv_DeleteRange_FullMethodName, request, &response)
	if failure == nil {
		d.token, d.deleted = response.PageToken, response.Deleted
	}
	return isInDoubt, failure
}
