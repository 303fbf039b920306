package rushkv

import (
	"bytes"
	"time"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// setting implements each kind of option. Its constructor returns it as the kind that it is meant for.
type setting struct {
	name    string
	subject subject
	apply   func(*options) error
}

// subject is what an option decides. A call takes at most one option for each.
type subject uint

const (
	ofPrecondition subject = 1 << iota
	ofTTL
	ofKeepTTL
	ofStale
	ofLimit
	ofKeysOnly
	ofReverse
	ofChangesOnly
	ofTouches
	ofSynced
	ofPosition
	ofValue
)

type options struct {
	given        subject
	precondition *v1.Precondition
	ttl          time.Duration
	limit        int
	position     []byte
	value        string
	// snapshot is the id of the snapshot that a scan reads, if any.
	snapshot string
}

func (o options) has(s subject) bool {
	return o.given&s != 0
}

func (o options) consistency() v1.Consistency {
	if o.has(ofStale) {
		return v1.Consistency_CONSISTENCY_STALE
	}
	return v1.Consistency_CONSISTENCY_LINEARIZABLE
}

// collect applies the options of a call.
func collect[O option](call string, given []O) (options, error) {
	var o options
	for _, wrapped := range given {
		if option(wrapped) == nil {
			return o, invalid("an option of %s is nil; leave it out", call)
		}
		option := wrapped.unwrap()
		if o.has(option.subject) {
			return o, invalid("%s conflicts with an earlier option of %s; use only one of them", option.name, call)
		}
		o.given |= option.subject
		if option.apply != nil {
			if err := option.apply(&o); err != nil {
				return o, err
			}
		}
	}
	return o, nil
}

func withPrecondition(name string, precondition *v1.Precondition, err error) Precondition {
	return setting{name, ofPrecondition, func(o *options) error {
		o.precondition = precondition
		return err
	}}
}

// IfAbsent makes a write fail with [ErrConditionFailed] if the key exists.
func IfAbsent() CreateOption {
	return withPrecondition("IfAbsent", &v1.Precondition{Condition: &v1.Precondition_Absent{Absent: true}}, nil)
}

// IfExists makes a write fail with [ErrConditionFailed] unless the key exists.
func IfExists() Precondition {
	return withPrecondition("IfExists", &v1.Precondition{Condition: &v1.Precondition_Exists{Exists: true}}, nil)
}

// IfETag makes a write fail with [ErrConditionFailed] if the value has changed since it had this ETag.
func IfETag(etag string) Precondition {
	return withPrecondition("IfETag", &v1.Precondition{Condition: &v1.Precondition_Etag{Etag: etag}}, checkETag(etag))
}

// WithTTL sets the time until a key expires. It must be at least a millisecond, so 0 never means for ever.
func WithTTL(ttl time.Duration) TTLOption {
	return setting{"WithTTL", ofTTL, func(o *options) error {
		o.ttl = ttl
		return checkTTL(ttl)
	}}
}

func checkTTL(ttl time.Duration) error {
	if ttl < time.Millisecond {
		return invalid("the time to live is %v; use at least 1ms, such as 10*time.Second", ttl)
	}
	return nil
}

// WithKeepTTL makes a put keep the time at which the key expires.
func WithKeepTTL() PutOption {
	return setting{name: "WithKeepTTL", subject: ofKeepTTL}
}

// WithStale reads any replica. This works without a majority, but the records may be outdated.
func WithStale() StaleOption {
	return setting{name: "WithStale", subject: ofStale}
}

// WithLimit sets the maximum number of records. 0 means no limit.
func WithLimit(limit int) RangeOption {
	return setting{"WithLimit", ofLimit, func(o *options) error {
		if o.limit = limit; limit < 0 {
			return invalid("the limit is %d; use a positive one, or 0 for none", limit)
		}
		return nil
	}}
}

// WithKeysOnly omits the values.
func WithKeysOnly() KeysOnlyOption {
	return setting{name: "WithKeysOnly", subject: ofKeysOnly}
}

// WithReverse returns the records in descending order of their keys.
func WithReverse() RangeOption {
	return setting{name: "WithReverse", subject: ofReverse}
}

// WithChangesOnly makes a watch omit the present records, also after a reset.
func WithChangesOnly() WatchOption {
	return setting{name: "WithChangesOnly", subject: ofChangesOnly}
}

// WithTouches makes a watch include changes of the time to live.
func WithTouches() WatchOption {
	return setting{name: "WithTouches", subject: ofTouches}
}

// WithSynced makes a watch report [EventSynced] whenever it has caught up: after the present records, also those of a reset,
// and after it has resumed.
func WithSynced() WatchOption {
	return setting{name: "WithSynced", subject: ofSynced}
}

// WithPosition continues from the [Watcher.Position] of an earlier watch. An empty position starts a new watch.
func WithPosition(position []byte) WatchOption {
	return setting{"WithPosition", ofPosition, func(o *options) error {
		o.position = bytes.Clone(position)
		return nil
	}}
}

// WithValue sets what others read in the key of a lock while you hold it, such as your address.
func WithValue(value string) LockOption {
	return setting{"WithValue", ofValue, func(o *options) error {
		o.value = value
		return checkValue(value)
	}}
}
