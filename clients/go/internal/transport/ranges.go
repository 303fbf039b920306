package transport

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"
)

// Step makes one call of a count or a deletion. Any node can serve it, and it is safe to repeat, also after an unknown outcome.
// It ends after the timeout of the client, even if the context has a later deadline.
//
// The error is that of a read. isInDoubt says whether a node may have worked on an attempt that has failed.
func (p *Pool) Step(ctx context.Context, method string, request, response proto.Message) (isInDoubt bool, failure *Error) {
	deadline := time.Now().Add(p.config.Timeout)
	if ofContext, ok := ctx.Deadline(); ok && ofContext.Before(deadline) {
		deadline = ofContext
	}
	failure = p.newCall(ctx, deadline).read(route{}, func(a attempt) (hint, *Error) {
		forwarded, err := a.invoke(ctx, method, request, response)
		// A node retries a step, too. Its temporary error only describes the last of its own attempts.
		if err != nil && (err.MayHaveHappened || err.isResponse && IsTemporary(err.Reason)) {
			isInDoubt = true
		}
		return forwarded, err
	})
	// An older node only names the method. In contrast, a newer one that refuses because of older ones names those to upgrade.
	if failure != nil && failure.Reason == Unimplemented {
		explained := *failure
		explained.Message += "; to count or delete a range, upgrade all nodes first"
		failure = &explained
	}
	return isInDoubt, failure
}
