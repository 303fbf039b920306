package transport

import (
	"cmp"
	"log/slog"
	"sync"
	"time"
)

// retryLogInterval keeps an outage from flooding the log, although each call then retries several times per second.
const retryLogInterval = time.Second

// Logger returns the logger of the client. The default one is looked up each time, because programs set it late.
func (p *Pool) Logger() *slog.Logger {
	return cmp.Or(p.config.Logger, slog.Default()).With("logger", "rushkv")
}

// FailureLog reports the errors of a task that has no caller to return them to, and so retries after each one.
type FailureLog struct {
	pool      *Pool
	task      string
	hasWarned bool
}

// NewFailureLog returns the log for one task.
func (p *Pool) NewFailureLog(task string) *FailureLog {
	return &FailureLog{pool: p, task: task}
}

// Record warns once between two successes, and reports whether it did so now. An outage is logged for its nodes instead, and
// a failed precondition is an answer.
func (l *FailureLog) Record(err *Error) bool {
	switch {
	case err == nil || err.Reason == PreconditionFailed:
		if l.hasWarned {
			l.hasWarned = false
			l.pool.Logger().Info("background task works again", "task", l.task)
		}
	case !IsTemporary(err.Reason) && !l.hasWarned:
		l.hasWarned = true
		l.pool.Logger().Warn("background task has failed; retrying", "task", l.task, "error", err.Message)
		return true
	}
	return false
}

type retryLog struct {
	mu       sync.Mutex
	loggedAt time.Time
	// omitted is the number of retries since then.
	omitted int
}

// logRetry logs at most one retry in each interval.
func (p *Pool) logRetry(err *Error) {
	l := &p.retryLog
	l.mu.Lock()
	omitted := l.omitted
	isDue := time.Since(l.loggedAt) >= retryLogInterval
	if isDue {
		l.loggedAt = time.Now()
		l.omitted = 0
	} else {
		l.omitted++
	}
	l.mu.Unlock()
	if isDue {
		p.Logger().Info("retrying a call", "error", err.Message, "omitted", omitted)
	}
}
