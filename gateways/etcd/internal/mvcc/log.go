package mvcc

import (
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// logPageRuns leaves room for other queries in the same read.
const logPageRuns = 400

// logPage has consecutive changes. It is only empty if it is the last one.
type logPage struct {
	head    layout.Head
	changes []layout.Change
	// isLast says whether it reaches the end of the log.
	isLast bool
}

// readLog returns the changes of up to limit runs and one pack. If it is for a batch, that adds its own writes.
func readLog(store Store, from layout.Position, limit int, batch *Batch) (logPage, error) {
	queries := []Query{
		{Start: layout.LogKey(from), End: layout.End(layout.Log), Limit: limit},
		{Start: layout.PackKey(from), End: layout.End(layout.Packs), Limit: 1},
	}
	head, results, err := store.Read(queries...)
	if err != nil {
		return logPage{}, err
	}
	if head.Swept.Compare(from) > 0 {
		return logPage{}, ErrOvertaken
	}
	runs, packs := results[0], results[1]
	if batch != nil {
		// The changes of a batch come after all stored ones.
		runs = batch.withPending(runs, queries[0].Start, queries[0].End)
		packs = batch.withPending(packs, queries[1].Start, queries[1].End)
	}

	var changes []layout.Change
	for _, record := range runs[:min(len(runs), limit)] {
		run, err := layout.DecodeRun(record.Value)
		if err != nil {
			return logPage{}, corrupt(err)
		}
		changes = append(changes, run[countBefore(run, from):]...)
	}
	hasAllRuns := len(runs) < limit
	if len(packs) == 0 {
		return logPage{head, changes, hasAllRuns}, nil
	}
	packed, err := layout.DecodePack(packs[0].Value)
	if err != nil {
		return logPage{}, corrupt(err)
	}
	if count := countBefore(changes, packed[0].Position); hasAllRuns || count < len(changes) {
		changes = append(changes[:count], packed[countBefore(packed, from):]...)
	}
	return logPage{head, changes, false}, nil
}

func countBefore(changes []layout.Change, end layout.Position) int {
	count, _ := slices.BinarySearchFunc(changes, end, layout.Change.Compare)
	return count
}

// before returns the changes before a position that the log has reached, and the position after them.
func (p logPage) before(end layout.Position) ([]layout.Change, layout.Position) {
	changes := p.changes[:countBefore(p.changes, end)]
	if p.isLast || len(changes) < len(p.changes) {
		return changes, end
	}
	return changes, changes[len(changes)-1].Next()
}

// Changes returns the next page of the log up to a committed revision, and the position after it.
func (v *View) Changes(from layout.Position, upTo int64) ([]layout.Change, layout.Position, error) {
	page, err := readLog(v.store, from, logPageRuns, nil)
	if err != nil {
		return nil, from, err
	}
	changes, next := page.before(layout.StartOf(upTo + 1))
	return changes, next, nil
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
