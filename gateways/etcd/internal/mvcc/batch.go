package mvcc

import (
	"errors"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// A batch has to fit into one transaction of RushKV, with room for the head and the tickets.
const (
	maxWrites     = 1020
	maxWriteBytes = 3<<20 - 64<<10
	// maxRemovedBytes exists because RushKV counts a deleted record as read, and a transaction can read 16 MiB with all keys.
	maxRemovedBytes = 12 << 20
	// writeOverhead allows for the prefix of the namespace, and the fields of a message.
	writeOverhead = 128
)

var (
	// ErrFull means that a request has to wait for the next batch.
	ErrFull = errors.New("the batch is full")

	errTxnTooLarge = status.Error(codes.InvalidArgument,
		"rushkv-etcd: the transaction changes too much; the limit is about 3 MiB, and 1,000 keys that have a lease; delete a large range outside of a transaction")
)

// Write sets or deletes a record.
type Write struct {
	Record
	IsDelete bool
}

func (w Write) bytes() int {
	return writeOverhead + len(w.Key) + len(w.Value)
}

// Batch evaluates requests one after the other. Their results are only valid if its writes and its head are committed together, and
// if the head has not changed since the snapshot.
type Batch struct {
	*View
	quotaBytes   int64
	isDirty      bool
	pendingBytes int
	removedBytes int
	// undo contains what the running request has replaced in pending, or nil for a key that was not in it.
	undo map[string]*Write
	// replaced contains the entries that the running request has replaced in the index.
	replaced []item
}

// NewBatch returns an empty batch. Its store must fail each read that finds another head than the snapshot.
func NewBatch(store Store, snapshot Snapshot, quotaBytes int64) *Batch {
	view := NewView(store, snapshot, nil, nil)
	view.index = view.index.clone()
	view.pending = map[string]Write{}
	return &Batch{View: view, quotaBytes: quotaBytes, undo: map[string]*Write{}}
}

// Head returns the head after all requests so far.
func (b *Batch) Head() layout.Head {
	return b.head
}

// Index ends a batch, and returns the index after its commit with this head.
func (b *Batch) Index(committed layout.Head) *Index {
	return b.index.at(committed)
}

// IsDirty reports whether there is anything to commit.
func (b *Batch) IsDirty() bool {
	return b.isDirty
}

// Writes returns the changed records, without the head.
func (b *Batch) Writes() []Write {
	writes := make([]Write, 0, len(b.pending))
	var changes []Write
	for key, write := range b.pending {
		if key[:1] == layout.Log && !write.IsDelete && b.mayJoin() {
			changes = append(changes, write)
		} else {
			writes = append(writes, write)
		}
	}
	slices.SortFunc(changes, func(a, b Write) int { return strings.Compare(a.Key, b.Key) })
	var run [][]byte
	bytes := 0
	for at, change := range changes {
		run = append(run, change.Value)
		bytes += len(change.Value)
		if at+1 == len(changes) || len(run) == layout.RunChanges || bytes+len(changes[at+1].Value) > layout.RunBytes {
			writes = append(writes, Write{Record: Record{Key: change.Key, Value: layout.EncodeRun(run)}})
			run, bytes = nil, 0
		}
	}
	return writes
}

// mayJoin reports whether the layout has packs and runs.
func (b *Batch) mayJoin() bool {
	return b.head.Layout == layout.Current
}

// Migrate gives the namespace the current layout, which earlier gateways refuse.
func (b *Batch) Migrate() error {
	b.head.Layout = layout.Current
	return nil
}

// Apply evaluates one request, which calls one of the methods that write. If it fails, it leaves no trace. While the head has a deletion,
// no request can run, and [Batch.ContinueDeletion] has to be called instead.
func (b *Batch) Apply(reserve func(bytes int) error, request func(*Batch) error) error {
	if b.head.Deletion != nil {
		return ErrFull
	}
	return b.atomically(reserve, request)
}

func (b *Batch) atomically(reserve func(bytes int) error, request func(*Batch) error) error {
	headBefore := b.head
	pendingBefore := b.pendingBytes
	removedBefore := b.removedBytes
	b.reserve = reserve
	defer func() {
		b.changes = 0
		b.scanned = 0
		clear(b.undo)
		b.replaced = b.replaced[:0]
	}()

	err := request(b)
	if err == nil && (len(b.pending) > maxWrites || b.pendingBytes > maxWriteBytes || b.removedBytes > maxRemovedBytes) {
		err = ErrFull
	}
	if err == nil {
		if b.head.Deletion == nil {
			b.head.Revision = b.Revision()
		}
		b.isDirty = b.isDirty || len(b.undo) > 0 || b.head != headBefore
		return nil
	}

	b.head = headBefore
	b.pendingBytes = pendingBefore
	b.removedBytes = removedBefore
	for key, before := range b.undo {
		if before == nil {
			delete(b.pending, key)
		} else {
			b.pending[key] = *before
		}
	}
	for _, before := range slices.Backward(b.replaced) {
		b.index.set(before)
	}
	if err == ErrFull && !b.isDirty {
		return errTxnTooLarge
	}
	return err
}

func (b *Batch) write(write Write) {
	var before *Write
	if replaced, isPending := b.pending[write.Key]; isPending {
		before = &replaced
		b.pendingBytes -= replaced.bytes()
	}
	if _, isSaved := b.undo[write.Key]; !isSaved {
		b.undo[write.Key] = before
	}
	b.pending[write.Key] = write
	b.pendingBytes += write.bytes()
}

// insert adds a counted record that does not exist.
func (b *Batch) insert(key string, value []byte) {
	b.write(Write{Record: Record{Key: key, Value: value}})
	b.head.Bytes += layout.SizeOf(key, len(value))
}

// remove deletes a counted record that exists.
func (b *Batch) remove(key string, valueBytes int) {
	b.write(Write{Record: Record{Key: key}, IsDelete: true})
	b.head.Bytes -= layout.SizeOf(key, valueBytes)
	b.removedBytes += valueBytes
}

// checkQuota lets the last request exceed the quota. So requests are refused exactly while the alarm is listed.
func (b *Batch) checkQuota() error {
	if b.head.UsedBytes() >= b.quotaBytes {
		return rpctypes.ErrGRPCNoSpace
	}
	return nil
}

// change gives a key its next entry, which is a tombstone if that is the zero value. old must have the newest entry.
func (b *Batch) change(old item, entry layout.Entry, value []byte) {
	change := b.advance(old, entry, false)
	if old.isPacked {
		// The history needs the tombstone once the index has it no more. It is counted already.
		b.write(Write{Record: Record{Key: layout.Parts(old.key, old.Entry)[0].Key}})
	}
	entryKey := layout.EntryKey(old.key)
	if old.Entry != (layout.Entry{}) {
		b.head.Bytes -= layout.SizeOf(entryKey, len(old.Encode()))
	}
	b.insert(entryKey, change.Entry.Encode())
	for _, part := range layout.Parts(old.key, change.Entry) {
		b.insert(part.Key, value[:part.Bytes])
		value = value[part.Bytes:]
	}
	b.insert(layout.LogKey(change.Position), change.Encode())
}

// advance does the part of a change that is the same in a pack: it assigns the position, and updates the index and the attachments.
func (b *Batch) advance(old item, entry layout.Entry, isPacked bool) layout.Change {
	entry.Position = layout.Position{Revision: b.head.Revision + 1, Index: b.changes}
	b.changes++
	b.replaced = append(b.replaced, old)
	b.index.set(item{key: old.key, Entry: entry, isPacked: isPacked})

	if old.Lease != entry.Lease && old.Lease != 0 {
		b.remove(layout.AttachmentKey(old.Lease, old.key), 0)
	}
	if old.Lease != entry.Lease && entry.Lease != 0 {
		b.insert(layout.AttachmentKey(entry.Lease, old.key), nil)
	}

	change := layout.Change{Key: old.key, Entry: entry}
	if old.Exists() {
		change.Replaced = old.Entry
	}
	return change
}
