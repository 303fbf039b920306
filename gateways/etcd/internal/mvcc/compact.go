package mvcc

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// An empty batch can always sweep this many changes, whose replaced values have this size.
const (
	sweepChanges = 200
	sweepBytes   = maxRemovedBytes - 1<<20
)

// Compact makes the revisions below one unreadable. [Batch.Sweep] frees their space.
func (b *Batch) Compact(revision int64) (*pb.CompactionResponse, error) {
	if revision == b.head.Compacted {
		return nil, rpctypes.ErrGRPCCompacted
	}
	if err := b.checkRevision(revision); err != nil {
		return nil, err
	}
	b.head.Compacted = revision
	return &pb.CompactionResponse{Header: b.header()}, nil
}

// Sweep takes one step to remove what a compaction at this revision has made unreadable.
func (b *Batch) Sweep(revision int64) (isDone bool, err error) {
	revision = min(revision, b.head.Compacted)
	switch {
	case b.head.Swept.Compare(layout.StartOf(revision)) < 0:
		return false, b.sweepLog(layout.StartOf(revision))
	case b.head.Freed.Compare(layout.StartOf(revision+1)) < 0:
		return false, b.freeReplaced(layout.StartOf(revision + 1))
	}
	return true, nil
}

// IsSwept reports whether [Batch.Sweep] has nothing to do.
func IsSwept(head layout.Head) bool {
	return head.Freed.Revision > head.Compacted
}

func (b *Batch) nextChanges(from, end layout.Position) ([]layout.Change, layout.Position, error) {
	page, err := readLog(b.store, from, sweepChanges, b)
	if err != nil {
		return nil, from, err
	}
	changes, next := page.before(end)
	bytes := 0
	for at, change := range changes {
		bytes += change.Replaced.ValueBytes
		if at == sweepChanges || bytes > sweepBytes {
			return changes[:at], change.Position, nil
		}
	}
	return changes, next, nil
}

// sweepLog removes changes with their tombstones, and the values that they have replaced.
func (b *Batch) sweepLog(end layout.Position) error {
	changes, next, err := b.nextChanges(b.head.Swept, end)
	if err != nil {
		return err
	}
	for _, change := range changes {
		b.sweep(change)
	}
	b.head.Swept = next
	if b.head.Freed.Compare(next) < 0 {
		b.head.Freed = next
	}
	return nil
}

func (b *Batch) sweep(change layout.Change) {
	b.head.Bytes -= change.LogBytes()
	if change.EndsRecord {
		key := layout.LogKey(change.Position)
		if change.IsPacked {
			key = layout.PackKey(change.Position)
		}
		b.write(Write{Record: Record{Key: key}, IsDelete: true})
	}
	wasFreed := change.Compare(b.head.Freed) < 0
	if wasFreed {
		b.head.Remnants -= remnantBytes(change)
	}
	if change.Replaced.Exists() && !(wasFreed && replacesEarlierRevision(change)) {
		b.removeValue(change.Key, change.Replaced)
	}
	if change.Exists() {
		return
	}
	isNewest := b.newest(change.Key).Entry == change.Entry
	if isNewest && change.IsPacked {
		b.write(Write{Record: Record{Key: layout.EntryKey(change.Key)}, IsDelete: true})
		b.head.Bytes -= change.TombstoneBytes()
		return
	}
	b.removeValue(change.Key, change.Entry)
	if isNewest {
		b.remove(layout.EntryKey(change.Key), len(change.Entry.Encode()))
	}
}

// freeReplaced is for the changes of the compacted revision, which stay. Without it, a full namespace could not free its last deletion:
// that would need a later revision, and puts are refused.
func (b *Batch) freeReplaced(end layout.Position) error {
	changes, next, err := b.nextChanges(b.head.Freed, end)
	if err != nil {
		return err
	}
	for _, change := range changes {
		b.head.Remnants += remnantBytes(change)
		if replacesEarlierRevision(change) {
			b.removeValue(change.Key, change.Replaced)
		}
	}
	b.head.Freed = next
	return nil
}

// remnantBytes returns the size of the three records of a deletion, and 0 for a put.
func remnantBytes(change layout.Change) int64 {
	if change.Exists() {
		return 0
	}
	return change.LogBytes() + change.TombstoneBytes()
}

// replacesEarlierRevision is false for a value of the same transaction, which an event still needs.
func replacesEarlierRevision(change layout.Change) bool {
	return change.Replaced.Exists() && change.Replaced.Revision < change.Revision
}

func (b *Batch) removeValue(key string, entry layout.Entry) {
	for _, part := range layout.Parts(key, entry) {
		b.remove(part.Key, part.Bytes)
	}
}
