package mvcc

import (
	"errors"
	"slices"
	"strings"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// View reads a namespace as it was at one head, however much is written meanwhile.
type View struct {
	store Store
	head  layout.Head
	index *Index
	// known contains the results of the snapshot, and of all queries for single records.
	known map[Query][]Record
	// reserve is called before memory is used for a result.
	reserve func(bytes int) error
	// counts is nil in a batch, whose revisions may never be committed.
	counts Counts

	// pending contains the writes of a batch, by their keys. They hide the records of the store.
	pending map[string]Write
	// changes is the number of changes that the running request has made.
	changes uint32
	// scanned is the number of keys that the ranges of the running request have passed.
	scanned int
}

// NewView returns a view at the head of the snapshot. Only one goroutine at a time may use it.
func NewView(store Store, snapshot Snapshot, counts Counts, reserve func(bytes int) error) *View {
	known := make(map[Query][]Record, len(snapshot.Queries))
	for at, query := range snapshot.Queries {
		known[query] = snapshot.Results[at]
	}
	return &View{store: store, head: snapshot.Head, index: snapshot.Index, known: known, counts: counts, reserve: reserve}
}

// Revision returns the newest revision, including the changes of the running request.
func (v *View) Revision() int64 {
	if v.changes > 0 {
		return v.head.Revision + 1
	}
	return v.head.Revision
}

// read returns the stored records of any number of queries. It fails unless they still describe this revision and all later ones.
func (v *View) read(revision int64, queries []Query) ([][]Record, error) {
	var results [][]Record
	for len(queries) > 0 {
		next := Fitting(queries)
		found, err := v.readOnce(revision, next...)
		if err != nil {
			return nil, err
		}
		results = append(results, found...)
		queries = queries[len(next):]
	}
	return results, nil
}

func (v *View) readOnce(revision int64, queries ...Query) ([][]Record, error) {
	head, results, err := v.store.Read(queries...)
	if err != nil {
		return nil, err
	}
	if head.Freed.Compare(layout.StartOf(revision+1)) > 0 {
		return nil, ErrOvertaken
	}
	return results, nil
}

// prefetch reads those of some records that are not known yet, together.
func (v *View) prefetch(revision int64, keys ...string) error {
	var queries []Query
	for _, key := range keys {
		if _, isKnown := v.known[Query{Start: key}]; !isKnown {
			queries = append(queries, Query{Start: key})
		}
	}
	results, err := v.read(revision, queries)
	for at, records := range results {
		v.known[queries[at]] = records
	}
	return err
}

// get returns nil if the record does not exist.
func (v *View) get(revision int64, key string) (*Record, error) {
	if write, isPending := v.pending[key]; isPending {
		if write.IsDelete {
			return nil, nil
		}
		return &write.Record, nil
	}
	if err := v.prefetch(revision, key); err != nil {
		return nil, err
	}
	if records := v.known[Query{Start: key}]; len(records) > 0 {
		return &records[0], nil
	}
	return nil, nil
}

// errStop ends a scan early.
var errStop = errors.New("stop")

// scan passes all records in the range of a query to visit, page by page. The limit only applies to the first page.
func (v *View) scan(revision int64, query Query, visit func([]Record) error) error {
	for query.Start < query.End {
		records, isKnown := v.known[query]
		if !isKnown {
			results, err := v.readOnce(revision, query)
			if err != nil {
				return err
			}
			records = results[0]
		}
		pageEnd := query.End
		if len(records) == query.Limit {
			pageEnd = after(records[len(records)-1].Key)
		}
		if err := visit(v.withPending(records, query.Start, pageEnd)); err == errStop {
			return nil
		} else if err != nil {
			return err
		}
		query = Query{Start: pageEnd, End: query.End, Limit: MaxReadRecords}
	}
	return nil
}

// withPending applies the pending writes to the stored records of a range.
func (v *View) withPending(stored []Record, start, end string) []Record {
	if len(v.pending) == 0 {
		return stored
	}
	var records []Record
	for _, record := range stored {
		if _, isPending := v.pending[record.Key]; !isPending {
			records = append(records, record)
		}
	}
	for key, write := range v.pending {
		if start <= key && key < end && !write.IsDelete {
			records = append(records, write.Record)
		}
	}
	slices.SortFunc(records, func(a, b Record) int { return strings.Compare(a.Key, b.Key) })
	return records
}
