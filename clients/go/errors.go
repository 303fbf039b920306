package rushkv

import (
	"context"
	"errors"
	"fmt"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
)

// The kinds of errors. Test for them with [errors.Is].
var (
	// ErrNotFound means that the key of a get does not exist.
	ErrNotFound = errors.New("key not found")
	// ErrConditionFailed means that a write had no effect: its precondition does not hold, a counter is no number or
	// would overflow, or others kept changing the keys of [Client.Transact].
	ErrConditionFailed = errors.New("condition failed")
	// ErrUnavailable means that no node has served the call before its deadline. A write had no effect.
	ErrUnavailable = errors.New("unavailable")
	// ErrOutcomeUnknown means that a write may have taken effect, or may still do so, or that the deletion of a range is incomplete.
	ErrOutcomeUnknown = errors.New("outcome unknown")
	// ErrAccessDenied means that the token is missing or revoked, or lacks the right.
	ErrAccessDenied = errors.New("access denied")
	// ErrQuotaExceeded means that a write had no effect, because its prefix has used up its quota.
	ErrQuotaExceeded = errors.New("quota exceeded")
	// ErrInvalidArgument means that an argument is wrong or too large.
	ErrInvalidArgument = errors.New("invalid argument")
	// ErrBatchFailed means that some writes of a batch have failed. The others have taken effect.
	ErrBatchFailed = errors.New("batch failed")
	// ErrLockTaken means that someone else holds the lock, or is next in line.
	ErrLockTaken = errors.New("lock taken")
	// ErrLockLost means that a lock was lost before its release. Someone else may have held it since.
	ErrLockLost = errors.New("lock lost")
	// ErrWatchReset means that a watch has missed changes. If you keep reading, the present records follow.
	ErrWatchReset = errors.New("watch reset")
	// ErrSnapshotExpired means that a snapshot has ended. Open a new one, and read everything again.
	ErrSnapshotExpired = errors.New("snapshot expired")
	// ErrClusterChanged means that the client uses another cluster than the one of [WithClusterID].
	ErrClusterChanged = transport.ErrClusterChanged
	// ErrClosed means that the client, the watch or the live map was closed.
	ErrClosed = transport.ErrClosed
)

// Error contains the details of a failure. Get it with [errors.As].
type Error struct {
	// Reason is the stable identifier of the cause, such as DISK_LOW. docs/reference/errors.md in the repository lists them.
	Reason string
	// Message says what has failed, for people.
	Message string
	// Metadata contains details, such as current_version. Do not modify it.
	Metadata map[string]string

	kind error
	// cause is what has ended the call, or nil.
	cause error
}

func (e *Error) Error() string {
	return "rushkv: " + e.Message
}

// Unwrap returns the kind of the error, and the error of the context if that has ended the call.
func (e *Error) Unwrap() []error {
	switch {
	case e.cause == nil:
		return []error{e.kind}
	case e.kind == ErrUnavailable && errors.Is(e.cause, context.Canceled):
		// The cluster is not at fault, and a caller that retries ErrUnavailable would never stop.
		return []error{e.cause}
	}
	return []error{e.kind, e.cause}
}

func newError(kind error, reason, format string, args ...any) *Error {
	return &Error{Reason: reason, Message: fmt.Sprintf(format, args...), kind: kind}
}

func invalid(format string, args ...any) error {
	return newError(ErrInvalidArgument, transport.InvalidArgument, format, args...)
}

func notFound(key string) error {
	return newError(ErrNotFound, "NOT_FOUND", "the key %.64q does not exist", key)
}

func closed(what string) error {
	return newError(ErrClosed, transport.Unavailable, "the %s is closed", what)
}

// publicError returns nil for nil.
func publicError(failure *transport.Error) error {
	if failure == nil {
		return nil
	}
	err := &Error{Reason: failure.Reason, Message: failure.Message, Metadata: failure.Metadata, cause: failure.Cause}
	switch failure.Reason {
	case transport.InvalidArgument, transport.TooLarge:
		err.kind = ErrInvalidArgument
	case transport.Unauthenticated, transport.PermissionDenied:
		err.kind = ErrAccessDenied
	case transport.QuotaExceeded:
		err.kind = ErrQuotaExceeded
	case transport.SnapshotExpired:
		err.kind = ErrSnapshotExpired
	case transport.PreconditionFailed:
		err.kind = ErrConditionFailed
	default:
		err.kind = ErrUnavailable
	}
	if failure.MayHaveHappened {
		err.kind = ErrOutcomeUnknown
	} else if isFinal(failure.Cause) {
		// Callers may retry ErrUnavailable for ever.
		err.kind = failure.Cause
	}
	return err
}

// reasonOf returns the empty string unless err is an [Error].
func reasonOf(err error) string {
	if details, ok := errors.AsType[*Error](err); ok {
		return details.Reason
	}
	return ""
}

// isTemporary reports whether a call that is harmless to repeat may succeed later.
func isTemporary(err error) bool {
	return transport.IsTemporary(reasonOf(err)) && !isFinal(err)
}

// isFinal reports whether each further call with the same client and context would fail, too.
func isFinal(err error) bool {
	return errors.Is(err, ErrClosed) || errors.Is(err, ErrClusterChanged)
}
