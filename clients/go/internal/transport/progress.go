package transport

// maxRefusals is the number of times that a write is sent to the same node again with a newer revision.
const maxRefusals = 3

// step says how a write continues after a failed attempt. A batch takes the highest step of its operations.
type step int

const (
	retryHere step = iota
	retryElsewhere
	stop
)

// progress decides whether a write may be sent again, and what to report otherwise. It follows the table of request ids
// in docs/reference/client-protocol.md.
type progress struct {
	// The cluster and the known revision of the last attempt.
	cluster  *cluster
	revision uint64
	// doubt is the error of the first attempt that may have taken effect, or nil.
	doubt    *Error
	refusals int
}

// prepare chooses the known revision of the next attempt. It returns false if there must be none.
func (p *progress) prepare(to *cluster, hash uint64) bool {
	if p.doubt != nil {
		return to == p.cluster
	}
	p.cluster = to
	p.revision = to.revisionOf(hash)
	return true
}

// fail records a failed attempt, and returns the error to report if it is the last one.
func (p *progress) fail(err *Error) (*Error, step) {
	switch {
	case err.Reason == PreconditionFailed && err.isResponse:
		// This is the outcome of the request, whichever attempt has produced it.
		return err, stop
	case err.Reason == RequestForgotten:
		// This attempt was not carried out, but an earlier one may have been.
		p.cluster.learnRevision(err.Metadata)
		p.refusals++
		switch {
		case p.doubt != nil:
			return p.report(err), stop
		case p.refusals > maxRefusals:
			return p.report(err), retryElsewhere
		}
		return p.report(err), retryHere
	}

	// Nodes never carry out an attempt with revision 0.
	if err.MayHaveHappened && p.revision != 0 && p.doubt == nil {
		p.doubt = err
	}
	if IsTemporary(err.Reason) {
		return p.report(err), retryElsewhere
	}
	return p.report(err), stop
}

// report returns the error for a write that ends with last.
func (p *progress) report(last *Error) *Error {
	if p.doubt == nil {
		return last.withoutEffect()
	}
	const explanation = "the write may have happened, or may still happen: "
	return &Error{Reason: OutcomeUnknown, Message: explanation + p.doubt.Message, MayHaveHappened: true, Cause: last.Cause}
}
