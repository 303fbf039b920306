package namespace

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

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
	s.open(ctx, true)
	return s
}

func (s *Supervisor) open(ctx context.Context, mayCreate bool) {
	namespace, err := open(ctx, s.client, s.config, mayCreate)
	before := s.state.Swap(&opening{namespace, err})
	switch {
	case err == nil:
		head, _ := namespace.Head()
		slog.Info("opened the namespace", "namespace", s.config.Name, "revision", head.Revision)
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
	mayCreate := true
	for {
		if namespace := s.state.Load().namespace; namespace != nil {
			mayCreate = false
			namespace.tasks.Wait()
			if ctx.Err() != nil {
				namespace.withdraw()
				return
			}
			slog.Warn("closed the namespace", "namespace", s.config.Name, "reason", context.Cause(namespace.ctx))
		} else if !sleep(ctx, retryPause) {
			return
		}
		s.open(ctx, mayCreate)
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
