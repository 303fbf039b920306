package rushkv

import (
	"context"
	"sync"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/address"
	"github.com/rushkv/rushkv/clients/go/internal/transport"
)

// Client makes calls to one cluster. Create one for each program: any number of goroutines can use it.
type Client struct {
	pool    *transport.Pool
	timeout time.Duration
	leases  *leases
	close   func() error

	onCall func(context.Context, Call) func(error)
	// unobserved is the same client without the hook.
	unobserved *Client
}

// New returns a client. It connects with its first call, so New only fails with [ErrInvalidArgument].
func New(config Config) (*Client, error) {
	resolved, err := config.resolve()
	if err != nil {
		return nil, invalid("%s", address.Redact(err.Error()))
	}
	c := &Client{pool: transport.NewPool(resolved), timeout: resolved.Timeout, leases: newLeases()}
	c.close = sync.OnceValue(func() error {
		defer c.pool.Close()
		ctx, cancel := context.WithTimeout(context.Background(), c.timeout)
		defer cancel()
		return c.leases.releaseAll(ctx)
	})
	c.unobserved = c
	observed := *c
	observed.onCall = config.OnCall
	return &observed, nil
}

// Close releases all locks and registrations, and then ends all calls, watches and connections. Call it before the program
// exits: otherwise, others have to wait until your locks expire.
//
// It waits for the cluster for at most [Config.Timeout]. It only fails if a key was left to expire.
func (c *Client) Close() error {
	return c.close()
}

// patience is the timeout for work in the background. A short timeout for calls must not make each election a failure.
func (c *Client) patience() time.Duration {
	return max(c.timeout, defaultTimeout)
}

// limit gives a context the client's timeout, unless it has a deadline.
func (c *Client) limit(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithDeadline(ctx, c.pool.Deadline(ctx))
}
