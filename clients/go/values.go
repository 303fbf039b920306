package rushkv

import (
	"math"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// Record is a key with its value.
type Record struct {
	Key   string
	Value []byte
	// ETag names the write that has set this value. A key never gets the same one twice. Pass it to [IfETag].
	ETag string
	// Version is the number of writes since the key was created, starting at 1.
	Version uint64
	// CreateRevision and ModRevision are those of the first and the last write. Only revisions of keys with the same tag
	// have an order.
	CreateRevision, ModRevision uint64
	// TTL is the time until the key expires, or 0 if it never does.
	TTL time.Duration
}

func recordOf(r *v1.Record) Record {
	const longest = uint64(math.MaxInt64 / time.Millisecond)
	return Record{
		Key:            string(r.GetKey()),
		Value:          r.GetValue(),
		ETag:           r.GetEtag(),
		Version:        r.GetVersion(),
		CreateRevision: r.GetCreateRevision(),
		ModRevision:    r.GetModRevision(),
		TTL:            time.Duration(min(r.GetTtlMs(), longest)) * time.Millisecond,
	}
}

// Outcome describes a write that has taken effect.
type Outcome struct {
	// ETag is that of the key after the write, or empty if the key does not exist then.
	ETag string
	// Version is that of the key after a put or an addition.
	Version uint64
	// Revision orders the writes to keys with the same tag.
	Revision uint64
	// Existed says whether the key existed before the write.
	Existed bool
	// Sum is the new value after an addition.
	Sum int64
}

func outcomeOf(m transport.WriteResponses) Outcome {
	if put := m.GetPut(); put != nil {
		return Outcome{ETag: put.Etag, Version: put.Version, Revision: put.Revision, Existed: put.Version > 1}
	}
	if add := m.GetAdd(); add != nil {
		return Outcome{ETag: add.Etag, Version: add.Version, Revision: add.Revision, Existed: add.Version > 1, Sum: add.Value}
	}
	if touch := m.GetTouch(); touch != nil {
		return Outcome{ETag: touch.Etag, Revision: touch.Revision, Existed: touch.Existed}
	}
	return Outcome{Revision: m.GetDelete().GetRevision(), Existed: m.GetDelete().GetExisted()}
}

// Keys is a range of keys. The zero value contains all keys.
type Keys struct {
	// end is exclusive. If it is empty, the range has no end.
	start, end string
}

// Key returns the range that contains only this key.
func Key(key string) Keys {
	return Keys{key, key + "\x00"}
}

// Prefix returns the keys that start with prefix.
func Prefix(prefix string) Keys {
	for last := len(prefix) - 1; last >= 0; last-- {
		if prefix[last] != 0xff {
			return Keys{prefix, prefix[:last] + string([]byte{prefix[last] + 1})}
		}
	}
	return Keys{start: prefix}
}

// Range returns the keys from start up to, but not including, end. If end is empty, the range has no end.
func Range(start, end string) Keys {
	return Keys{start, end}
}

func (k Keys) contains(key string) bool {
	return k.start <= key && (k.end == "" || key < k.end)
}

func (k Keys) check() error {
	if k == Key("") {
		return checkKey("")
	}
	// The end may be the successor of the longest key.
	return checkSize("a bound of the range is", max(len(k.start), len(k.end)-1), maxKeyBytes, "bytes")
}
