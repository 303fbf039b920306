package rushkv

import (
	"strconv"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// effectOn returns what a write will make of a record, which is nil if the key does not exist. Its precondition is left to
// the commit.
func (op Op) effectOn(old *Record) (*Record, error) {
	if err := op.check(); err != nil {
		return nil, err
	}
	next := Record{Key: op.key, Version: 1}
	if old != nil {
		next.Version, next.CreateRevision, next.TTL = old.Version+1, old.CreateRevision, old.TTL
	}
	switch write := op.message.Operation.(type) {
	case *v1.TxnOperation_Put:
		next.Value = write.Put.Value
		if !write.Put.KeepTtl {
			next.TTL = time.Duration(write.Put.TtlMs) * time.Millisecond
		}
	case *v1.TxnOperation_Add:
		if old == nil {
			old, next.TTL = &Record{Value: []byte("0")}, time.Duration(write.Add.TtlMs)*time.Millisecond
		}
		number, err := strconv.ParseInt(string(old.Value), 10, 64)
		sum := number + write.Add.Delta
		if hasOverflowed := (sum < number) != (write.Add.Delta < 0); err != nil || hasOverflowed {
			return nil, newError(ErrConditionFailed, transport.PreconditionFailed, "nothing was added: the value or the sum is not a 64-bit integer")
		}
		next.Value = strconv.AppendInt(nil, sum, 10)
	case *v1.TxnOperation_Touch:
		if old == nil {
			return nil, nil
		}
		next = *old
		next.TTL = time.Duration(write.Touch.TtlMs) * time.Millisecond
	default:
		return nil, nil
	}
	return &next, nil
}
