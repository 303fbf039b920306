package mvcc

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

func numbered(number int) string {
	return fmt.Sprintf("k%04d", number)
}

func (m *memory) fill(count int, lease int64) {
	for first := 0; first < count; first += 200 {
		var puts []func(*Batch) error
		for number := first; number < min(first+200, count); number++ {
			puts = append(puts, put(numbered(number), "v", lease))
		}
		m.apply(puts...)
	}
}

func (m *memory) changesSince(revision int64) (all []layout.Change, err error) {
	for from := layout.StartOf(revision); from.Revision <= m.head.Revision && err == nil; {
		var page []layout.Change
		page, from, err = m.view().Changes(from, m.head.Revision)
		all = append(all, page...)
	}
	return all, err
}

// entries returns all that an index knows, without the tombstones that it may or may not have forgotten.
func entries(x *Index) map[string]string {
	all := map[string]string{}
	for next := range x.since(Span{}, 0) {
		if next.Exists() || next.Compare(x.head.Swept) >= 0 {
			all[next.key] = fmt.Sprint(next)
		}
	}
	return all
}

// bulk makes random writes of hundreds of keys, so that packs, their sweeps and later puts of their keys meet.
type bulk struct {
	*memory
	random *rand.Rand
	states map[int64]map[string]string
}

func (h *bulk) step() {
	state := maps.Clone(h.states[h.head.Revision])
	first := h.random.IntN(500)
	var ops []*pb.RequestOp
	addPuts := func() {
		for number := first; number < first+250; number++ {
			state[numbered(number)] = fmt.Sprint(h.head.Revision)
			request := &pb.PutRequest{Key: []byte(numbered(number)), Value: []byte(state[numbered(number)])}
			ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: request}})
		}
	}
	deletion := &pb.DeleteRangeRequest{Key: []byte(numbered(first / 2)), RangeEnd: []byte(numbered(first + 300))}
	deleteKeys := func() {
		maps.DeleteFunc(state, func(key string, _ string) bool { return SpanOf(deletion.Key, deletion.RangeEnd).Contains(key) })
		ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}})
	}
	request := func(b *Batch) error { return errOf(b.Txn(&pb.TxnRequest{Success: ops})) }

	switch kind := h.random.IntN(14); {
	case kind == 0 && h.head.Revision > h.head.Compacted:
		request = func(b *Batch) error { return errOf(b.Compact(max(b.Revision()-int64(first%3), b.head.Compacted+1, 1))) }
	case kind < 6 && !IsSwept(h.head):
		request = func(b *Batch) error { return errOf(b.Sweep(math.MaxInt64)) }
	case kind == 6:
		deleteKeys()
		addPuts()
	case kind < 9:
		deleteKeys()
		request = deleteRange(string(deletion.Key), string(deletion.RangeEnd))
	default:
		addPuts()
	}

	batch := h.batch()
	if err := batch.Apply(unlimited, request); err == errTxnTooLarge {
		return
	} else if err != nil {
		h.t.Fatal(err)
	}
	for h.commit(batch); h.head.Deletion != nil; h.commit(batch) {
		batch = h.batch()
		if err := batch.ContinueDeletion(); err != nil {
			h.t.Fatal(err)
		}
	}
	h.states[h.head.Revision] = state
}

func TestEachWayToAnIndexAgreesWithTheHistory(t *testing.T) {
	h := &bulk{newMemory(t), rand.New(rand.NewPCG(2, 2)), map[int64]map[string]string{1: {}}}
	follower := h.index
	h.head.Layout = 1
	for round := range 60 {
		if round == 10 {
			for key, value := range h.records {
				if change, _ := layout.DecodeChange(value); key[:1] == layout.Packs || key[:1] == layout.Log && layout.LogKey(change.Position) != key {
					t.Fatalf("the first layout has no record %q", key)
				}
			}
			h.apply((*Batch).Migrate)
		}
		h.step()
		next, err := follower.Follow(h)
		for loads := round%5 == 0; loads || err == ErrOvertaken; loads = false {
			steps := 3
			h.meanwhile = func() {
				if steps--; steps >= 0 {
					h.step()
				}
			}
			next, err = LoadIndex(h)
			h.meanwhile = nil
		}
		if follower = next; err != nil || !maps.Equal(entries(follower), entries(h.index)) {
			t.Fatalf("at revision %d, the indexes differ, and the error is %v", h.head.Revision, err)
		}
		if loaded, err := LoadIndex(h); err != nil || !maps.Equal(entries(loaded), entries(h.index)) {
			t.Fatalf("at revision %d, a loaded index differs, and the error is %v", h.head.Revision, err)
		}

		revision := max(h.head.Compacted, h.head.Revision-h.random.Int64N(3), 1)
		if found, err := list(h.view(), revision); err != nil || !maps.Equal(found, h.states[revision]) {
			t.Fatalf("revision %d has %d keys instead of %d, and the error is %v", revision, len(found), len(h.states[revision]), err)
		}
		span := Span{numbered(h.random.IntN(400)), numbered(h.random.IntN(800))}
		if got, want := h.index.count(span), len(slices.Collect(h.index.existing(span))); got != int64(want) {
			t.Fatalf("%v has %d keys, but counts %d", span, want, got)
		}
	}

	h.apply(deleteRange("k", numbered(250)))
	h.apply(deleteRange("k", numbered(500)))
	h.apply(deleteRange("k", "l"), put("last", "", 0), func(b *Batch) error { return errOf(b.Compact(b.Revision())) })
	for !IsSwept(h.head) {
		h.apply(func(b *Batch) error { return errOf(b.Sweep(math.MaxInt64)) })
	}
	if len(h.records) != 3 || h.head.Remnants != 0 || h.index.dead.Len() != 0 {
		t.Errorf("%d records, %d bytes of remnants and %d tombstones are left", len(h.records), h.head.Remnants, h.index.dead.Len())
	}
}

func TestALargeDeletionTakesFewWrites(t *testing.T) {
	m := newMemory(t)
	m.fill(2500, 0)
	m.apply(deleteRange("k", "l"))
	batch := m.batch()
	if err := batch.ContinueDeletion(); err != nil || batch.Head().Deletion != nil || len(batch.Writes()) != 3 {
		t.Errorf("the step has %d writes, and the error is %v", len(batch.Writes()), err)
	}
}

func TestAReadOfTheNewestRevisionPassesNoDeletedKey(t *testing.T) {
	m := newMemory(t)
	m.fill(200, 0)
	m.apply(deleteRange("k", numbered(199)))
	view := m.view()
	if found, err := list(view, 0); err != nil || len(found) != 1 || view.scanned != 1 {
		t.Errorf("it has found %v after %d keys, and the error is %v", found, view.scanned, err)
	}
}
