package mvcc

import (
	"iter"
	"sort"
	"strings"
	"sync"

	"github.com/tidwall/btree"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// treeDegree is low, because a change copies the nodes on its path.
const treeDegree = 8

// Index has the newest entry of each key at one head. It follows from the records, so it needs no storage, and any gateway can have one.
// It never changes once it is shared; the index of a later head shares most of its memory.
type Index struct {
	head layout.Head
	// live has the keys that exist. So the cost of a read of the newest revision does not depend on deleted keys.
	live *btree.Map[string, layout.Entry]
	dead *btree.Map[string, tombstone]
	// purged is the head's Swept when dead has last lost the tombstones before that, and kept the number that were left.
	purged layout.Position
	kept   int
}

type tombstone struct {
	layout.Position
	isPacked bool
}

func (t tombstone) item(key string) item {
	return item{key: key, Entry: layout.Entry{Position: t.Position}, isPacked: t.isPacked}
}

// cloning exists because a copy also writes to its original, in a field that reads ignore.
var cloning sync.Mutex

func (x *Index) clone() *Index {
	cloning.Lock()
	defer cloning.Unlock()
	next := *x
	next.live, next.dead = x.live.Copy(), x.dead.Copy()
	return &next
}

// LoadIndex reads all entries. If the error is [ErrOvertaken], it has to run again.
func LoadIndex(store Store) (*Index, error) {
	head, _, err := store.Read()
	if err != nil {
		return nil, err
	}
	x := &Index{head: head, live: btree.NewMap[string, layout.Entry](treeDegree), dead: btree.NewMap[string, tombstone](treeDegree)}
	// Packs come first: a sweep may remove one together with the outdated entries that it hides.
	err = eachRecord(store, layout.Packs, packsPerRead, func(record Record) error {
		changes, err := layout.DecodePack(record.Value)
		x.learnAll(changes)
		return err
	})
	if err != nil {
		return nil, err
	}
	err = eachRecord(store, layout.Entries, MaxReadRecords, func(record Record) error {
		entry, err := layout.DecodeEntry(record.Value)
		x.learn(item{key: strings.Clone(record.Key[len(layout.Entries):]), Entry: entry})
		return err
	})
	if err != nil {
		return nil, err
	}
	// The pages are from different instants. The log since the first one evens that out.
	return x.Follow(store)
}

// packsPerRead keeps a result below the 3 MiB of a transaction.
const packsPerRead = 32

// eachRecord takes an error of visit for corruption.
func eachRecord(store Store, kind string, limit int, visit func(Record) error) error {
	for start := kind; ; {
		_, results, err := store.Read(Query{Start: start, End: layout.End(kind), Limit: limit})
		if err != nil {
			return err
		}
		for _, record := range results[0] {
			if err := visit(record); err != nil {
				return corrupt(err)
			}
			start = after(record.Key)
		}
		if len(results[0]) < limit {
			return nil
		}
	}
}

// Follow returns the index at the head of its last read. If the log since this index has been swept, the error is [ErrOvertaken].
func (x *Index) Follow(store Store) (*Index, error) {
	next := x.clone()
	for from := x.head.LogEnd(); ; {
		page, err := readLog(store, from, logPageRuns, nil)
		if err != nil {
			return nil, err
		}
		next.learnAll(page.changes)
		if page.isLast {
			return next.at(page.head), nil
		}
		from = page.changes[len(page.changes)-1].Next()
	}
}

// Head returns the head that the index describes.
func (x *Index) Head() layout.Head {
	return x.head
}

// Keys returns the number of keys that exist.
func (x *Index) Keys() int {
	return x.live.Len()
}

// at completes an index that has all changes up to a head. It forgets the swept tombstones after each sweep, or once they have doubled.
func (x *Index) at(head layout.Head) *Index {
	x.head = head
	if x.purged == head.Swept || !IsSwept(head) && x.dead.Len() <= 2*x.kept {
		return x
	}
	x.dead.Copy().Scan(func(key string, last tombstone) bool {
		if last.Compare(head.Swept) < 0 {
			x.dead.Delete(key)
		}
		return true
	})
	x.purged, x.kept = head.Swept, x.dead.Len()
	return x
}

func (x *Index) learnAll(changes []layout.Change) {
	for _, change := range changes {
		x.learn(item{key: change.Key, Entry: change.Entry, isPacked: change.IsPacked})
	}
}

// learn ignores an entry that is older than the known one.
func (x *Index) learn(next item) {
	if x.get(next.key).Compare(next.Position) < 0 {
		x.set(next)
	}
}

// get returns the zero entry for an unknown key.
func (x *Index) get(key string) item {
	if entry, exists := x.live.Get(key); exists {
		return item{key: key, Entry: entry}
	}
	last, _ := x.dead.Get(key)
	return last.item(key)
}

// set forgets the key if the entry is the zero value.
func (x *Index) set(next item) {
	switch {
	case next.Exists():
		if _, existed := x.live.Set(next.key, next.Entry); !existed {
			x.dead.Delete(next.key)
		}
	case next.Entry == layout.Entry{}:
		x.live.Delete(next.key)
		x.dead.Delete(next.key)
	default:
		x.live.Delete(next.key)
		x.dead.Set(next.key, tombstone{next.Position, next.isPacked})
	}
}

// count returns the number of keys that exist in a span, in logarithmic time.
func (x *Index) count(span Span) int64 {
	below := func(bound string) int {
		return sort.Search(x.live.Len(), func(at int) bool {
			key, _, _ := x.live.GetAt(at)
			return key >= bound
		})
	}
	end := x.live.Len()
	if span.End != "" {
		end = below(span.End)
	}
	return int64(max(end-below(span.Start), 0))
}

// existing returns the keys that exist in a span, in their order.
func (x *Index) existing(span Span) iter.Seq[item] {
	return func(yield func(item) bool) {
		x.live.Ascend(span.Start, func(key string, entry layout.Entry) bool {
			return span.Contains(key) && yield(item{key: key, Entry: entry})
		})
	}
}

// since is like existing, but includes the keys that were deleted after a revision.
func (x *Index) since(span Span, revision int64) iter.Seq[item] {
	return func(yield func(item) bool) {
		dead := x.dead.Iter()
		hasDead := dead.Seek(span.Start)
		yieldDead := func(within Span) bool {
			for ; hasDead && within.Contains(dead.Key()); hasDead = dead.Next() {
				if last := dead.Value(); last.Revision > revision && !yield(last.item(dead.Key())) {
					return false
				}
			}
			return true
		}
		for next := range x.existing(span) {
			if !yieldDead(Span{End: next.key}) || !yield(next) {
				return
			}
		}
		yieldDead(span)
	}
}
