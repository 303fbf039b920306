package mvcc

import (
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// itemBytes is roughly the memory of an item and of its message, without the key and the value.
const itemBytes = 256

// item is a key with one of its entries.
type item struct {
	key string
	layout.Entry
	// isPacked is set for a tombstone that only a pack has.
	isPacked bool
	// value is only set by loadValues.
	value []byte
}

func (i item) message() *mvccpb.KeyValue {
	return &mvccpb.KeyValue{
		Key:            []byte(i.key),
		Value:          i.value,
		CreateRevision: i.CreateRevision,
		ModRevision:    i.Revision,
		Version:        i.Version,
		Lease:          i.Lease,
	}
}

// newest returns the last entry of a key. During a deletion, that can be later than the newest revision.
func (v *View) newest(key string) item {
	last := v.index.get(key)
	if !last.Exists() && last.Compare(v.head.Swept) < 0 {
		return item{key: key}
	}
	return last
}

// isNewest reports whether the index has no change after a revision.
func (v *View) isNewest(revision int64) bool {
	return revision == v.Revision() && v.head.Deletion == nil
}

// each passes the keys that a span had at a revision to visit, in their order. If visit expects to return errStop, expected is the
// number of keys up to then, and otherwise 0.
func (v *View) each(span Span, revision, expected int64, visit func(item) error) error {
	pageSize := int64(MaxReadRecords)
	if expected > 0 {
		pageSize = min(expected, pageSize)
	}
	// Items only wait in the page behind one that has to be rewound, so that its reads are shared.
	var page []item
	flush := func() error {
		err := v.rewind(page, revision)
		for _, next := range page {
			if err == nil && next.Exists() {
				err = visit(next)
			}
		}
		page = page[:0]
		return err
	}

	candidates := v.index.since(span, revision)
	if v.isNewest(revision) {
		candidates = v.index.existing(span)
	}
	var err error
	for next := range candidates {
		v.scanned++
		if len(page) == 0 && next.Revision <= revision {
			err = visit(next)
		} else if page = append(page, next); int64(len(page)) == pageSize {
			err = flush()
		}
		if err != nil {
			break
		}
	}
	if err == nil {
		err = flush()
	}
	if err == errStop {
		return nil
	}
	return err
}

// rewind replaces each entry that is later than the revision with the one that its key had then.
func (v *View) rewind(items []item, revision int64) error {
	var queries []Query
	var searched []*item
	for at := range items {
		if late := &items[at]; late.Revision > revision {
			queries = append(queries, Query{layout.History(late.key), layout.HistoryEnd(late.key, revision), 1, true})
			searched = append(searched, late)
		}
	}
	results, err := v.read(revision, queries)
	if err != nil {
		return err
	}
	for at, late := range searched {
		late.Entry = layout.Entry{}
		if parts := v.withPending(results[at], queries[at].Start, queries[at].End); len(parts) > 0 {
			if late.Entry, err = layout.EntryOfPart(late.key, parts[len(parts)-1].Key); err != nil {
				return corrupt(err)
			}
		}
	}
	return nil
}

// loadValues sets the values of items that are visible at the revision or later.
func (v *View) loadValues(items []item, revision int64) error {
	var stored []layout.Part
	bytes := 0
	for _, next := range items {
		bytes += next.ValueBytes
		for _, part := range layout.Parts(next.key, next.Entry) {
			if _, isPending := v.pending[part.Key]; !isPending && part.Bytes > 0 {
				stored = append(stored, part)
			}
		}
	}
	if err := v.reserve(bytes); err != nil {
		return err
	}
	fetched, err := v.store.Fetch(stored)
	if err != nil {
		return err
	}

	for at := range items {
		next := &items[at]
		for _, part := range layout.Parts(next.key, next.Entry) {
			write, isPending := v.pending[part.Key]
			data := write.Value
			if !isPending && part.Bytes > 0 {
				data = fetched[0]
				fetched = fetched[1:]
			}
			if len(data) != part.Bytes {
				return v.explainMissing(*next, revision)
			}
			if next.value == nil {
				next.value = data
			} else {
				next.value = slices.Concat(next.value, data)
			}
		}
	}
	return nil
}

func (v *View) explainMissing(missing item, revision int64) error {
	if _, err := v.readOnce(revision); err != nil {
		return err
	}
	return corrupt(fmt.Errorf("the value of %.64q at revision %d is missing", missing.key, missing.Revision))
}

// collect returns the first keys of a span, and the number of all.
func (v *View) collect(span Span, revision, limit int64) (items []item, count int64, err error) {
	var total int64
	isCounted := false
	switch {
	case span.isOneKey():
	case v.isNewest(revision):
		total, isCounted = v.index.count(span), true
	case v.counts != nil:
		total, isCounted = v.counts.Count(span, revision)
	}
	if isCounted && limit == 0 {
		return nil, total, nil
	}
	err = v.each(span, revision, limit, func(next item) error {
		count++
		if count > limit {
			return nil
		}
		items = append(items, next)
		if err := v.reserve(itemBytes + len(next.key)); err != nil {
			return err
		}
		if isCounted && count == limit {
			return errStop
		}
		return nil
	})
	if isCounted {
		count = total
	}
	return items, count, err
}
