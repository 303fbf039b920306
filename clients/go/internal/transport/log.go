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
