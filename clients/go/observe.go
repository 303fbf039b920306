package rushkv

import "context"

// Call is the argument of [Config.OnCall].
type Call struct {
	// Operation is get, get_many, put, delete, touch, persist, add, batch, scan, count, delete_range, txn, transact, snapshot,
	// watch, live_map, lock, register, cluster_id or identify. A scan makes one call for each wait for records. CountByPrefix counts as
	// count, and BeginDeletion and the methods of a [Deletion] as delete_range.
	Operation string
	// Key is empty if the call has none, or several.
	Key string
}

// observe runs a call of the application between the two halves of the hook. The call makes its requests with the client that it
// is given, which has no hook.
func observe[T any](ctx context.Context, c *Client, call Call, run func(*Client) (T, error)) (result T, err error) {
	if c.onCall != nil {
		if end := c.onCall(ctx, call); end != nil {
			defer func() { end(err) }()
		}
	}
	return run(c.unobserved)
}
