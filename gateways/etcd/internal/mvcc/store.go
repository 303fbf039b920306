// Package mvcc is the meaning of etcd's requests, as functions of the records of a namespace.
//
// A [View] answers reads. A [Batch] also evaluates writes, and returns the records that they change. Both get their input from an [Index]
// and a [Store], and know nothing of networks, clocks or RushKV. Their own errors are those that the client receives.
package mvcc

import (
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// The limits of one call to [Store.Read]. With them, its result fits into a transaction of RushKV, even with the longest keys.
const (
	MaxReadRecords = 1000
	// A transaction can read 16 MiB, and a scan counts the values that it omits.
	maxReadScans = 15
)

// ErrOvertaken means that a sweep has removed records that a read needs.
var ErrOvertaken = errors.New("a compaction has overtaken the read")

func corrupt(cause error) error {
	return status.Errorf(codes.DataLoss, "rushkv-etcd: the namespace is corrupted: %v; restore it from a backup", cause)
}

// Store reads the records of one namespace.
type Store interface {
	// Read returns the head and the records of each query, all from one instant during the call.
	Read(queries ...Query) (layout.Head, [][]Record, error)
	// Fetch returns the bytes of each part, or nil if it does not exist. They may come from a cache, and must not be modified.
	Fetch(parts []layout.Part) ([][]byte, error)
}

// Query selects up to Limit records from Start to before End. If End is empty, it selects only Start.
type Query struct {
	Start, End string
	Limit      int
	// Reverse starts at the end, and omits the values.
	Reverse bool
}

// IsScan reports whether the query is for a range.
func (q Query) IsScan() bool {
	return q.End != ""
}

// Record is one of RushKV, without the prefix of the namespace.
type Record struct {
	Key   string
	Value []byte
	// TTL is 0 if the record does not expire.
	TTL time.Duration
}

// Fitting returns the longest prefix of the queries that one read can take.
func Fitting(queries []Query) []Query {
	var records, scans int
	for at, query := range queries {
		records += max(query.Limit, 1)
		if query.IsScan() {
			scans++
		}
		if records > MaxReadRecords || scans > maxReadScans {
			return queries[:at]
		}
	}
	return queries
}

// Snapshot decides which revision a request sees, and has the records that were read together with its head.
type Snapshot struct {
	Head layout.Head
	// Index is that of the head. It can be nil for a request that only reads leases or the log.
	Index   *Index
	Queries []Query
	Results [][]Record
}

// Counts remembers how many keys a range had at a revision. Otherwise, each page of a list would count all later keys again.
type Counts interface {
	Count(of Span, revision int64) (count int64, isKnown bool)
	SetCount(of Span, revision int64, count int64)
}
