package transport

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// The reasons that the library distinguishes. docs/reference/errors.md lists all.
const (
	InvalidArgument    = "INVALID_ARGUMENT"
	TooLarge           = "TOO_LARGE"
	Unauthenticated    = "UNAUTHENTICATED"
	PermissionDenied   = "PERMISSION_DENIED"
	PreconditionFailed = "PRECONDITION_FAILED"
	ClusterRefused     = "CLUSTER_REFUSED"
	Unavailable        = "UNAVAILABLE"
	WrongCluster       = "WRONG_CLUSTER"
	Moved              = "MOVED"
	Overloaded         = "OVERLOADED"
	QuotaExceeded      = "QUOTA_EXCEEDED"
	ShuttingDown       = "SHUTTING_DOWN"
	DeadlineExceeded   = "DEADLINE_EXCEEDED"
	OutcomeUnknown     = "OUTCOME_UNKNOWN"
	RequestForgotten   = "REQUEST_FORGOTTEN"
	SnapshotExpired    = "SNAPSHOT_EXPIRED"
	Unimplemented      = "UNIMPLEMENTED"
	Internal           = "INTERNAL"
)

// ErrClosed is the cause of the errors after Close.
var ErrClosed = errors.New("closed")

// ErrorOf returns the error of a context together with its cause, such as the loss of a lock. It is nil until the context
// has ended.
func ErrorOf(ctx context.Context) error {
	err := ctx.Err()
	if err == nil {
		return nil
	}
	if cause := context.Cause(ctx); !errors.Is(cause, err) {
		return fmt.Errorf("%w: %w", err, cause)
	}
	return context.Cause(ctx)
}

// Error describes a failed attempt or call. Calls can share one, so it is never modified.
type Error struct {
	Reason   string
	Message  string
	Metadata map[string]string
	// MayHaveHappened says whether a write may have taken effect, or may still do so.
	MayHaveHappened bool
	// Cause is the error of the context, or ErrClosed, if that has ended the call.
	Cause error

	// isResponse says whether RushKV has sent the error.
	isResponse bool
}

// IsTemporary reports whether a later attempt may succeed.
func IsTemporary(reason string) bool {
	switch reason {
	case Unavailable, WrongCluster, Moved, Overloaded, ShuttingDown, DeadlineExceeded, OutcomeUnknown:
		return true
	}
	return false
}

// withoutEffect returns the error for a read, or for an attempt that can't have written anything.
func (e Error) withoutEffect() *Error {
	e.MayHaveHappened = false
	if e.Reason == OutcomeUnknown || e.Reason == RequestForgotten {
		e.Reason = Unavailable
	}
	return &e
}

func (e Error) withCause(cause error) *Error {
	e.Cause = cause
	return &e
}

// isTimeout reports whether the error only says that time has run out.
func (e *Error) isTimeout() bool {
	return e.Reason == DeadlineExceeded && !e.isResponse
}

func errorOfOperation(n *node, failure *v1.OperationError) *Error {
	return n.pool.config.Credential.review(Error{
		Reason:          failure.Reason,
		Message:         n.address + ": " + failure.Message,
		Metadata:        failure.Metadata,
		MayHaveHappened: failure.Happened != "no",
		isResponse:      true,
	})
}

// errorOfStatus converts an error of gRPC. wasSent says whether the node may have read the request.
func errorOfStatus(n *node, err error, wasSent bool) *Error {
	s := status.Convert(err)
	for _, detail := range s.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "rushkv" {
			failure := v1.OperationError{
				Reason:   info.Reason,
				Message:  s.Message(),
				Happened: info.Metadata["happened"],
				Metadata: info.Metadata,
			}
			return errorOfOperation(n, &failure)
		}
	}

	// The status comes from gRPC, a proxy or another server. Its code says nothing about the outcome of a write, or about
	// the other nodes.
	message := "the response is not from RushKV: " + s.Code().String() + ": " + s.Message()
	switch s.Code() {
	case codes.DeadlineExceeded, codes.Canceled:
		return noResponse(n, wasSent)
	case codes.Unavailable:
		message = "the node can't be reached: " + wrapperOfGRPC.ReplaceAllString(s.Message(), "$1") + hintForTLS(s.Message())
	}
	return &Error{Reason: Unavailable, Message: n.address + ": " + message, MayHaveHappened: wasSent}
}

var wrapperOfGRPC = regexp.MustCompile(`^connection error: desc = "(?:transport: )?(?:Error while dialing: )?(.*)"$`)

// hintForTLS recognizes that only one side uses TLS. gRPC only passes on the text of such errors.
func hintForTLS(message string) string {
	switch {
	case strings.Contains(message, "error reading server preface"):
		return "; if it requires TLS, use the URL or the CA file of the cluster"
	case strings.Contains(message, "handshake failed") && !strings.Contains(message, "certificate"):
		return "; if it does not use TLS, connect to HOST:PORT without a URL or a CA file"
	}
	return ""
}

func noResponse(n *node, wasSent bool) *Error {
	return &Error{Reason: DeadlineExceeded, Message: n.address + ": no response in time", MayHaveHappened: wasSent}
}

func invalidResponse(n *node) *Error {
	message := fmt.Sprintf("%s: invalid response: an outcome is missing or belongs to another call", n.address)
	return &Error{Reason: Internal, Message: message, MayHaveHappened: true, isResponse: true}
}
