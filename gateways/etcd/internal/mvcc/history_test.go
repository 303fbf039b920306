package mvcc

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// memory is a store in which the test decides what happens between two reads.
type memory struct {
	t       *testing.T
	head    layout.Head
	index   *Index
	records map[string][]byte
	// keys are those of the records, in order, as of the last commit.
	keys []string
	// meanwhile runs before each read of a view.
	meanwhile func()
}

func newMemory(t *testing.T) *memory {
	m := &memory{t: t, head: layout.NewHead("cluster"), records: map[string][]byte{}}
	m.index, _ = LoadIndex(m)
	return m
}

func (m *memory) interfere() {
	if meanwhile := m.meanwhile; meanwhile != nil {
		m.meanwhile = nil
		meanwhile()
		m.meanwhile = meanwhile
	}
}

func (m *memory) Read(queries ...Query) (layout.Head, [][]Record, error) {
	m.interfere()
	results := make([][]Record, len(queries))
	for at, query := range queries {
		start, _ := slices.BinarySearch(m.keys, query.Start)
		end, _ := slices.BinarySearch(m.keys, max(query.End, after(query.Start)))
		keys := slices.DeleteFunc(slices.Clone(m.keys[start:end]), func(key string) bool {
			_, exists := m.records[key]
			return !exists
		})
		if query.Reverse {
			slices.Reverse(keys)
		}
		for _, key := range keys[:min(len(keys), max(query.Limit, 1))] {
			results[at] = append(results[at], Record{Key: key, Value: m.records[key]})
		}
	}
	return m.head, results, nil
}

func (m *memory) Fetch(parts []layout.Part) ([][]byte, error) {
	m.interfere()
	var values [][]byte
	for _, part := range parts {
		values = append(values, m.records[part.Key])
	}
	return values, nil
}

func unlimited(int) error {
	return nil
}

func (m *memory) view() *View {
	return NewView(m, Snapshot{Head: m.head, Index: m.index}, nil, unlimited)
}

func (m *memory) batch() *Batch {
	return NewBatch(m, Snapshot{Head: m.head, Index: m.index}, math.MaxInt64)
}

// commit also checks the count of bytes.
func (m *memory) commit(batch *Batch) {
	m.head = batch.Head()
	m.index = batch.Index(m.head)
	for _, write := range batch.Writes() {
		m.records[write.Key] = write.Value
		if write.IsDelete {
			delete(m.records, write.Key)
		}
	}
	tally := layout.Tally{Swept: m.head.Swept}
	m.keys = slices.Sorted(maps.Keys(m.records))
	for _, key := range m.keys {
		if slices.Contains(layout.Counted, key[:1]) && tally.Add(key, m.records[key]) != nil {
			m.t.Fatalf("the record %q is malformed", key)
		}
	}
	if bytes := tally.Bytes; bytes != m.head.Bytes {
		m.t.Fatalf("the records have %d bytes, but the head says %d", bytes, m.head.Bytes)
	}
}

func (m *memory) apply(requests ...func(*Batch) error) {
	m.t.Helper()
	batch := m.batch()
	for _, request := range requests {
		if err := batch.Apply(unlimited, request); err != nil {
			m.t.Fatal(err)
		}
	}
	m.commit(batch)
}

func errOf[T any](_ T, err error) error {
	return err
}

func put(key, value string, lease int64) func(*Batch) error {
	return func(b *Batch) error {
		return errOf(b.Put(&pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease}))
	}
}

func deleteRange(start, end string) func(*Batch) error {
	return func(b *Batch) error {
		return errOf(b.DeleteRange(&pb.DeleteRangeRequest{Key: []byte(start), RangeEnd: []byte(end)}))
	}
}

func compactAndSweep(b *Batch) error {
	if _, err := b.Compact(b.Revision()); err != nil && err != rpctypes.ErrGRPCCompacted {
		return err
	}
	for {
		if isDone, err := b.Sweep(math.MaxInt64); isDone || err != nil {
			return err
		}
	}
}

func list(view *View, revision int64) (map[string]string, error) {
	response, err := view.Range(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Revision: revision})
	found := map[string]string{}
	for _, record := range response.GetKvs() {
		found[string(record.Key)] = string(record.Value)
	}
	return found, err
}

// history makes random writes in batches, and keeps the state of each revision.
type history struct {
	*memory
	random *rand.Rand
	states []map[string]string
}

func (h *history) write() {
	batch := h.batch()
	for range 1 + h.random.IntN(4) {
		state := maps.Clone(h.states[len(h.states)-1])
		key := fmt.Sprint("k", h.random.IntN(6))
		request := deleteRange(key, "")
		switch kind := h.random.IntN(20); {
		case kind == 0:
			request = compactAndSweep
		case kind < 8:
			delete(state, key)
		default:
			state[key] = fmt.Sprint(len(h.states))
			request = put(key, state[key], 0)
		}
		if err := batch.Apply(unlimited, request); err != nil {
			h.t.Fatal(err)
		}
		if batch.Revision() == int64(len(h.states)) {
			h.states = append(h.states, state)
		}
		h.check(batch.View)
	}
	h.commit(batch)
}

// check reports whether a read was overtaken. Otherwise, it must have been right.
func (h *history) check(view *View) bool {
	oldest := max(view.head.Compacted, 1)
	revision := oldest + h.random.Int64N(view.Revision()-oldest+1)
	found, err := list(view, revision)
	if err != ErrOvertaken && (err != nil || !maps.Equal(found, h.states[revision])) {
		h.t.Fatalf("revision %d has %v, and the error is %v; want %v", revision, found, err, h.states[revision])
	}
	return err == ErrOvertaken
}

func newHistory(t *testing.T) *history {
	return &history{newMemory(t), rand.New(rand.NewPCG(1, 1)), []map[string]string{{}, {}}}
}

func TestAReadIsRightOrOvertakenWhateverIsWrittenMeanwhile(t *testing.T) {
	h := newHistory(t)
	h.meanwhile = h.write
	const reads = 500
	overtaken := 0
	for range reads {
		if h.check(h.view()) {
			overtaken++
		}
	}
	if overtaken == 0 || overtaken > reads/2 {
		t.Errorf("%d of %d reads were overtaken", overtaken, reads)
	}
}

func TestASweepLeavesOnlyTheRecordsOfLiveKeys(t *testing.T) {
	h := newHistory(t)
	for range 300 {
		h.write()
	}
	h.apply(put("large", strings.Repeat("x", layout.PartBytes+1), 0))
	h.apply(deleteRange("\x00", "\x00"), put("last", "", 0), compactAndSweep)
	// These are the entry, the value and the change of the last key.
	if len(h.records) != 3 || h.head.Remnants != 0 {
		t.Errorf("these records are left: %q", slices.Sorted(maps.Keys(h.records)))
	}
}

func TestALargeDeletionIsInvisibleUntilItsLastStep(t *testing.T) {
	revoke := func(b *Batch) error { return errOf(b.Revoke(7)) }
	for name, request := range map[string]func(*Batch) error{"range": deleteRange("k", "l"), "lease": revoke} {
		t.Run(name, func(t *testing.T) {
			m := newMemory(t)
			m.apply(func(b *Batch) error { return errOf(b.Grant(7, 60)) })
			const count = 2*stepLeasedKeys + 100
			m.fill(count, 7)
			before := m.head.Revision

			for m.apply(request); m.head.Deletion != nil; {
				if found, err := list(m.view(), 0); err != nil || len(found) != count || m.head.Revision != before {
					t.Fatalf("revision %d has %d keys, and the error is %v", m.head.Revision, len(found), err)
				}
				batch := m.batch()
				if err := batch.Apply(unlimited, put("k", "", 0)); err != ErrFull {
					t.Fatalf("a put during the deletion has returned %v", err)
				}
				if err := batch.ContinueDeletion(); err != nil {
					t.Fatal(err)
				}
				m.commit(batch)
			}

			found, listErr := list(m.view(), 0)
			changes, err := m.changesSince(before + 1)
			if err := errors.Join(listErr, err); err != nil || len(found) != 0 || len(changes) != count || m.head.Revision != before+1 {
				t.Errorf("revision %d has %d keys and %d changes, and the error is %v", m.head.Revision, len(found), len(changes), err)
			}
		})
	}
}

func TestARequestThatDoesNotFitLeavesNoTrace(t *testing.T) {
	m := newMemory(t)
	batch := m.batch()
	accepted := map[string]string{}
	for number := 0; ; number++ {
		key := fmt.Sprint("k", number%3)
		value := strings.Repeat("v", 100_000+number)
		if err := batch.Apply(unlimited, put(key, value, 0)); err == ErrFull {
			break
		} else if err != nil {
			t.Fatal(err)
		}
		accepted[key] = value
	}
	m.commit(batch)
	if found, err := list(m.view(), 0); err != nil || !maps.Equal(found, accepted) {
		t.Errorf("the state is not that of the accepted puts, and the error is %v", err)
	}
}

func TestAMissingValueIsCorruption(t *testing.T) {
	m := newMemory(t)
	m.apply(put("k", "v", 0))
	maps.DeleteFunc(m.records, func(key string, _ []byte) bool { return strings.HasPrefix(key, layout.Values) })
	if _, err := list(m.view(), 0); err == nil || !strings.Contains(err.Error(), "corrupted") {
		t.Errorf("got %v", err)
	}
}

func TestATransactionThatWritesMayNotScanWithoutEnd(t *testing.T) {
	m := newMemory(t)
	m.fill(300, 0)
	count := &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), KeysOnly: true}
	txn := &pb.TxnRequest{Success: slices.Repeat([]*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: count}}}, 3600)}
	if err := m.batch().Apply(unlimited, func(b *Batch) error { return errOf(b.Txn(txn)) }); err != errTxnScansTooMuch {
		t.Errorf("got %v", err)
	}
}
