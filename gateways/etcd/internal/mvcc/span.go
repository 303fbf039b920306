package mvcc

import "github.com/rushkv/rushkv/gateways/etcd/internal/layout"

// Span contains the keys from Start to before End. If End is empty, it has no end.
type Span struct {
	Start, End string
}

// SpanOf interprets the key and the range end of a request.
func SpanOf(key, rangeEnd []byte) Span {
	switch string(rangeEnd) {
	case "":
		return Span{clamp(string(key)), clamp(after(string(key)))}
	case "\x00":
		return Span{Start: clamp(string(key))}
	}
	return Span{clamp(string(key)), clamp(string(rangeEnd))}
}

// after returns the lowest key that is higher than this one.
func after(key string) string {
	return key + "\x00"
}

// clamp shortens a bound, so that RushKV accepts it. No valid key is between the two.
func clamp(bound string) string {
	if len(bound) > layout.MaxKeyBytes {
		return after(bound[:layout.MaxKeyBytes])
	}
	return bound
}

// Contains reports whether the key is in the span.
func (s Span) Contains(key string) bool {
	return s.Start <= key && (s.End == "" || key < s.End)
}

func (s Span) isOneKey() bool {
	return len(s.End) == len(s.Start)+1 && s.End == after(s.Start)
}
