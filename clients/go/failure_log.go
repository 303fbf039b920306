package rushkv

import (
	"errors"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
)

// failureLog passes the errors of calls to a [transport.FailureLog].
type failureLog struct {
	log *transport.FailureLog
}

func (c *Client) newFailureLog(task string) *failureLog {
	return &failureLog{c.pool.NewFailureLog(task)}
}

// record reports whether it has warned. err is nil after a success.
func (l *failureLog) record(err error) bool {
	if err == nil {
		return l.log.Record(nil)
	}
	details, ok := errors.AsType[*Error](err)
	return ok && l.log.Record(&transport.Error{Reason: details.Reason, Message: details.Message})
}
