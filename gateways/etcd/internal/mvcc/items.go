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

// newest returns the last entry of a key, which may be later than the revision.
func (v *View) newest(revision int64, key string) (item, error) {
	record, err := v.get(revision, layout.EntryKey(key))
	if record == nil {
		return item{key: key}, err
	}
	return itemOf(*record)
}

func itemOf(record Record) (item, error) {
	entry, err := layout.DecodeEntry(record.Value)
	if err != nil {
		return item{}, corrupt(err)
	}
	return item{key: record.Key[len(layout.Entries):], Entry: entry}, nil
}

// each passes the keys that a span had at a revision to visit, in their order. If visit expects to return errStop, expected is the
// number of keys up to then, and otherwise 0.
func (v *View) each(span Span, revision, expected int64, visit func(item) error) error {
	if span.isEmpty() {
		return nil
	}
	visitPage := func(records []Record) error {
		items := make([]item, len(records))
		for at, record := range records {
			var err error
			if items[at], err = itemOf(record); err != nil {
				return err
			}
		}
		if err := v.rewind(items, revision); err != nil {
			return err
		}
		for _, next := range items {
			if !next.Exists() {
				continue
			}
			if err := visit(next); err != nil {
				return err
			}
		}
		return nil
	}

	query := span.query(expected)
	if query.IsScan() {
		return v.scan(revision, query, visitPage)
	}
	record, err := v.get(revision, query.Start)
	if record == nil {
		return err
	}
	if err := visitPage([]Record{*record}); err != errStop {
		return err
	}
	return nil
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
	if v.counts != nil && !span.isOneKey() {
		total, isCounted = v.counts.Count(span, revision)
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
