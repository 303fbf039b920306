package rushkv

import (
	"bytes"
	"time"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// Option changes what a call does. Each call lists the options that it takes, and rejects all others.
type Option struct {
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
func collect(call string, given []Option, allowed subject) (options, error) {
	var o options
	for _, option := range given {
		switch {
		case option.subject == 0:
			return o, invalid("an option of %s is the zero value; leave it out", call)
		case option.subject&allowed == 0:
			return o, invalid("%s does not take the option %s", call, option.name)
		case o.has(option.subject):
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

func withPrecondition(name string, precondition *v1.Precondition, err error) Option {
	return Option{name, ofPrecondition, func(o *options) error {
		o.precondition = precondition
		return err
	}}
}

// IfAbsent makes a write fail with [ErrConditionFailed] if the key exists.
func IfAbsent() Option {
	return withPrecondition("IfAbsent", &v1.Precondition{Condition: &v1.Precondition_Absent{Absent: true}}, nil)
}

// IfExists makes a write fail with [ErrConditionFailed] unless the key exists.
func IfExists() Option {
	return withPrecondition("IfExists", &v1.Precondition{Condition: &v1.Precondition_Exists{Exists: true}}, nil)
}

// IfETag makes a write fail with [ErrConditionFailed] if the value has changed since it had this ETag.
func IfETag(etag string) Option {
	return withPrecondition("IfETag", &v1.Precondition{Condition: &v1.Precondition_Etag{Etag: etag}}, checkETag(etag))
}

// WithTTL sets the time until a key expires. It must be at least a millisecond, so 0 never means for ever.
func WithTTL(ttl time.Duration) Option {
	return Option{"WithTTL", ofTTL, func(o *options) error {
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
func WithKeepTTL() Option {
	return Option{name: "WithKeepTTL", subject: ofKeepTTL}
}

// WithStale reads any replica. This works without a majority, but the records may be outdated.
func WithStale() Option {
	return Option{name: "WithStale", subject: ofStale}
}

// WithLimit sets the maximum number of records. 0 means no limit.
func WithLimit(limit int) Option {
	return Option{"WithLimit", ofLimit, func(o *options) error {
		if o.limit = limit; limit < 0 {
			return invalid("the limit is %d; use a positive one, or 0 for none", limit)
		}
		return nil
	}}
}

// WithKeysOnly omits the values.
func WithKeysOnly() Option {
	return Option{name: "WithKeysOnly", subject: ofKeysOnly}
}

// WithReverse returns the records in descending order of their keys.
func WithReverse() Option {
	return Option{name: "WithReverse", subject: ofReverse}
}

// WithChangesOnly makes a watch omit the present records, also after a reset.
func WithChangesOnly() Option {
	return Option{name: "WithChangesOnly", subject: ofChangesOnly}
}

// WithTouches makes a watch include changes of the time to live.
func WithTouches() Option {
	return Option{name: "WithTouches", subject: ofTouches}
}

// WithSynced makes a watch report [EventSynced] whenever it has caught up: after the present records, also those of a reset,
// and after it has resumed.
func WithSynced() Option {
	return Option{name: "WithSynced", subject: ofSynced}
}

// WithPosition continues from the [Watcher.Position] of an earlier watch. An empty position starts a new watch.
func WithPosition(position []byte) Option {
	return Option{"WithPosition", ofPosition, func(o *options) error {
		o.position = bytes.Clone(position)
		return nil
	}}
}

// WithValue sets what others read in the key of a lock while you hold it, such as your address.
func WithValue(value string) Option {
	return Option{"WithValue", ofValue, func(o *options) error {
		o.value = value
		return checkValue(value)
	}}
}
