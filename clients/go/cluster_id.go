package rushkv

import (
	"context"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
)

// ClusterID asks a node for the id of its cluster. A restore or a recovery changes the id, and can take keys back to an earlier
// state. The client then moves to the new cluster automatically; to notice that, use [WithClusterID].
func (c *Client) ClusterID(ctx context.Context) (string, error) {
	return observe(ctx, c, Call{Operation: "cluster_id"}, func(c *Client) (string, error) {
		identity, failure := c.pool.Identify(ctx)
		return identity.GetClusterId(), publicError(failure)
	})
}

// WithClusterID returns a context whose reads, writes and watches only reach the cluster with this id. Once the client has moved
// to another one, they fail with [ErrClusterChanged]. Use it if you cache what you have read. It does not apply to the renewals
// of locks and registrations.
func WithClusterID(ctx context.Context, id string) context.Context {
	return transport.Pin(ctx, id)
}
