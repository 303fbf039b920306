package transport

import (
	"context"
	"errors"
	"fmt"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// ErrClusterChanged is the cause of the errors of a call that is pinned to another cluster.
var ErrClusterChanged = errors.New("cluster changed")

// Identify returns the response of a node that has confirmed that it serves the client's cluster.
func (p *Pool) Identify(ctx context.Context) (identity *v1.IdentifyResponse, failure *Error) {
	failure = p.newCall(ctx, p.Deadline(ctx)).read(route{}, func(a attempt) (hint, *Error) {
		var response v1.IdentifyResponse
		forwarded, err := a.invoke(ctx, v1.Cluster_Identify_FullMethodName, &v1.IdentifyRequest{}, &response)
		if err != nil {
			return forwarded, err
		}
		if response.ClusterId != a.cluster.id {
			message := a.node.address + ": the node belongs to another cluster"
			return forwarded, &Error{Reason: WrongCluster, Message: message, isResponse: true}
		}
		identity = &response
		return forwarded, nil
	})
	return identity, failure
}

type pinKey struct{}

// Pin returns a context whose calls only go to the cluster with this id.
func Pin(ctx context.Context, id string) context.Context {
	return context.WithValue(ctx, pinKey{}, id)
}

// checkPin runs before each attempt. The attempt then names its cluster, so no other one carries it out.
func checkPin(ctx context.Context, own *cluster) *Error {
	pinned, isPinned := ctx.Value(pinKey{}).(string)
	if !isPinned || pinned == own.id {
		return nil
	}
	message := fmt.Sprintf("the call is for the cluster %s, but the nodes belong to %s", pinned, own.id)
	return &Error{Reason: WrongCluster, Message: message, Cause: ErrClusterChanged}
}
