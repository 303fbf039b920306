package rushkv

import (
	"cmp"
	"context"
	"errors"
)

// Registration is a key from [Client.Register]. Any number of goroutines can use it.
type Registration struct {
	lease *lease
}

// Register sets a key that exists until you close the result or the client, such as the address of a service. The context
// only limits this call. The key is renewed in the background, and expires 10 seconds after the process has died; the option
// [WithTTL] changes that time.
//
// This overwrites the key, so a restarted process need not wait for its predecessor's. If the key expires in an outage, or
// is deleted, it is written again. If someone else overwrites it, it is left alone until that value is gone.
func (c *Client) Register(ctx context.Context, key, value string, opts ...TTLOption) (*Registration, error) {
	o, errOfOptions := collect("Register", opts)
	t, err := termsOf(key, value, o, byRewrite)
	if err := cmp.Or(errOfOptions, err); err != nil {
		return nil, err
	}
	ctx, cancel := c.limit(ctx)
	defer cancel()
	l, err := observe(ctx, c, Call{"register", key}, func(c *Client) (*lease, error) { return c.acquireLease(ctx, t, byPut()) })
	if err != nil {
		return nil, err
	}
	return &Registration{l}, nil
}

// Registered reports whether the key is known to exist with this process's value.
func (r *Registration) Registered() bool {
	return r.lease.hold.timeLeft() > 0
}

// Losses returns how often the key was deleted or overwritten, or could not be renewed within its time to live.
func (r *Registration) Losses() int {
	return r.lease.hold.lossCount()
}

// Lost returns a channel that is closed when the key is next lost or closed, or now if it is not registered.
func (r *Registration) Lost() <-chan struct{} {
	return r.lease.hold.context().Done()
}

// Close deletes the key, unless someone else has overwritten it. If the context ends first, the deletion continues in the
// background.
func (r *Registration) Close(ctx context.Context) error {
	if err := r.lease.release(ctx); !errors.Is(err, ErrConditionFailed) {
		return err
	}
	return nil
}
