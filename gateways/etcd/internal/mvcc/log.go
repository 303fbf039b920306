package mvcc

import (
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// Changes returns the next page of the log up to a committed revision, and the position after it.
func (v *View) Changes(from layout.Position, upTo int64) ([]layout.Change, layout.Position, error) {
	end := layout.StartOf(upTo + 1)
	head, results, err := v.store.Read(Query{Start: layout.LogKey(from), End: layout.LogKey(end), Limit: MaxReadRecords})
	if err != nil {
		return nil, from, err
	}
	if head.Swept.Compare(from) > 0 {
		return nil, from, ErrOvertaken
	}
	return decodeLog(results[0], MaxReadRecords, end)
}

// decodeLog returns the changes of a page, and the position after them. That is end unless the page is full.
func decodeLog(records []Record, limit int, end layout.Position) ([]layout.Change, layout.Position, error) {
	changes := make([]layout.Change, min(len(records), limit))
	for at := range changes {
		var err error
		if changes[at], err = layout.DecodeChange(records[at].Value); err != nil {
			return nil, end, corrupt(err)
		}
	}
	if len(changes) == limit {
		end = changes[limit-1].Next()
	}
	return changes, end, nil
}

// Events adds the values to changes, which are in order. Those after the revision previousAfter also get the key's previous state.
func (v *View) Events(changes []layout.Change, previousAfter int64) ([]*mvccpb.Event, error) {
	// Each change has two items: the new state and the previous one.
	items := make([]item, 0, 2*len(changes))
	for _, change := range changes {
		previous, err := v.previousOf(change, previousAfter)
		if err != nil {
			return nil, err
		}
		items = append(items, item{key: change.Key, Entry: change.Entry}, previous)
	}
	if err := v.loadValues(items, changes[0].Revision-1); err != nil {
		return nil, err
	}

	events := make([]*mvccpb.Event, len(changes))
	for at, change := range changes {
		events[at] = &mvccpb.Event{Type: mvccpb.Event_PUT, Kv: items[2*at].message()}
		if !change.Exists() {
			events[at].Type = mvccpb.Event_DELETE
		}
		if previous := items[2*at+1]; previous.Exists() {
			events[at].PrevKv = previous.message()
		}
	}
	return events, nil
}

// previousOf returns the state of a key before the revision of a change. That differs from the replaced one if a transaction has changed
// the key twice.
func (v *View) previousOf(change layout.Change, previousAfter int64) (item, error) {
	if change.Revision <= previousAfter {
		return item{}, nil
	}
	previous := []item{{key: change.Key, Entry: change.Replaced}}
	err := v.rewind(previous, change.Revision-1)
	return previous[0], err
}
