package rushkv

import "context"

// Identity is what a cluster takes a client for.
type Identity struct {
	// User is the user of the client's token. It is empty if the client has full access without one.
	User string
	// IsSecured says whether the cluster has a secret, and therefore users.
	IsSecured bool
}

// Identify asks a node who the client is. It fails with [ErrAccessDenied] if the token is missing or revoked.
func (c *Client) Identify(ctx context.Context) (Identity, error) {
	return observe(ctx, c, Call{Operation: "identify"}, func(c *Client) (Identity, error) {
		identity, failure := c.pool.Identify(ctx)
		return Identity{User: identity.GetUser(), IsSecured: identity.GetHasSecret()}, publicError(failure)
	})
}
