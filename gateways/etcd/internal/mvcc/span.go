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

func (s Span) isEmpty() bool {
	return s.End != "" && s.Start >= s.End
}

func (s Span) isOneKey() bool {
	return s.End == after(s.Start)
}

// query selects the first entries of a span that is not empty. A limit of 0 means as many as possible.
func (s Span) query(limit int64) Query {
	if s.isOneKey() {
		return Query{Start: layout.EntryKey(s.Start)}
	}
	query := Query{Start: layout.EntryKey(s.Start), End: layout.EntryKey(s.End), Limit: MaxReadRecords}
	if s.End == "" {
		query.End = layout.End(layout.Entries)
	}
	if limit > 0 {
		query.Limit = int(min(limit, MaxReadRecords))
	}
	return query
}
