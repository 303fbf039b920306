package namespace

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// InexactRevisions is the advice for a namespace that has passed [mvcc.MaxExactRevision].
const InexactRevisions = "the revisions have more than 14 digits, so clients in Lua, such as APISIX, miss changes; for these, stop the " +
	"application, copy its keys into a new namespace with etcdctl make-mirror, and start it there"

// Supervisor keeps a namespace open.
type Supervisor struct {
	client *rushkv.Client
	config Config
	state  atomic.Pointer[opening]
}

// opening is the outcome of the last attempt.
type opening struct {
	namespace *Namespace
	err       error
}

// NewSupervisor makes the first attempt, whose outcome [Supervisor.Current] returns. The context is that of [Supervisor.Run].
func NewSupervisor(ctx context.Context, client *rushkv.Client, config Config) *Supervisor {
	s := &Supervisor{client: client, config: config}
	s.open(ctx, 0)
	return s
}

func (s *Supervisor) open(ctx context.Context, seen int64) {
	namespace, err := open(ctx, s.client, s.config, seen)
	before := s.state.Swap(&opening{namespace, err})
	switch {
	case err == nil:
		head, _ := namespace.Head()
		slog.Info("opened the namespace", "namespace", s.config.Name, "revision", head.Revision, "keys", namespace.Keys())
		if head.Revision > mvcc.MaxExactRevision {
			slog.Warn(InexactRevisions)
		}
	case before == nil && errors.Is(err, rushkv.ErrAccessDenied):
		// The program exits with this error.
	case ctx.Err() == nil && (before == nil || before.err == nil || causeOf(before.err) != causeOf(err)):
		slog.Error("can't open the namespace", "namespace", s.config.Name, "error", err)
	}
}

// causeOf leaves out the message of a failed call, because that names another node with each attempt.
func causeOf(err error) string {
	if details, ok := errors.AsType[*rushkv.Error](err); ok {
		return details.Reason
	}
	return err.Error()
}

// Run returns when the context has ended, and all tasks with it.
func (s *Supervisor) Run(ctx context.Context) {
	// Applications must not see an empty etcd in place of theirs, so only a gateway that has not served creates one.
	var seen int64
	for {
		if namespace := s.state.Load().namespace; namespace != nil {
			namespace.tasks.Wait()
			head, _ := namespace.Head()
			seen = head.Revision
			if ctx.Err() != nil {
				namespace.withdraw()
				return
			}
			slog.Warn("closed the namespace", "namespace", s.config.Name, "reason", context.Cause(namespace.ctx))
		} else if !sleep(ctx, retryPause) {
			return
		}
		s.open(ctx, seen)
	}
}

// Current returns the open namespace, or why there is none.
func (s *Supervisor) Current() (*Namespace, error) {
	state := s.state.Load()
	if state.err != nil {
		return nil, state.err
	}
	if err := context.Cause(state.namespace.ctx); err != nil {
		return nil, err
	}
	return state.namespace, nil
}
