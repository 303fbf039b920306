package mvcc

import (
	"fmt"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

const (
	// plainKeys is the number of keys that an empty batch can always delete without packs.
	plainKeys = 250
	// A step of a deletion ends with this many keys that have a lease, or once its writes may have this size.
	stepLeasedKeys = 900
	stepBytes      = 2 << 20
	// packedBytes is at least the size of a change in a pack, without its key.
	packedBytes = 64
	// maxTxnDeleted keys are more than fit into a batch.
	maxTxnDeleted = 100_000
)

// DeleteRange evaluates a request that has passed [CheckDelete]. A large range is only noted in the head. Its deletion is then certain,
// but the response is not valid before the head has reached its revision.
func (b *Batch) DeleteRange(r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	response, items, err := b.findDeleted(r, plainKeys)
	if err != nil {
		return nil, err
	}
	if response.Deleted <= plainKeys {
		b.deleteAll(items)
		response.Header = b.header()
		return response, nil
	}
	span := SpanOf(r.Key, r.RangeEnd)
	b.head.Deletion = &layout.Deletion{Start: []byte(span.Start), End: []byte(span.End)}
	response.Header = &pb.ResponseHeader{Revision: b.head.Revision + 1}
	return response, nil
}

// deleteInTxn has no steps, because the other operations have to become visible with the deletion.
func (b *Batch) deleteInTxn(r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	response, items, err := b.findDeleted(r, maxTxnDeleted)
	if err != nil {
		return nil, err
	}
	if response.Deleted > maxTxnDeleted {
		return nil, errTxnTooLarge
	}
	b.deleteAll(items)
	response.Header = b.header()
	return response, nil
}

// findDeleted returns the response without a header, and the first keys of the range.
func (b *Batch) findDeleted(r *pb.DeleteRangeRequest, limit int64) (*pb.DeleteRangeResponse, []item, error) {
	if r.PrevKv {
		limit = math.MaxInt64
	}
	items, count, err := b.collect(SpanOf(r.Key, r.RangeEnd), b.Revision(), limit)
	response := &pb.DeleteRangeResponse{Deleted: count}
	if err != nil || !r.PrevKv {
		return response, items, err
	}
	if err := b.loadValues(items, b.Revision()); err != nil {
		return nil, nil, err
	}
	for _, deleted := range items {
		response.PrevKvs = append(response.PrevKvs, deleted.message())
	}
	return response, items, nil
}

func (b *Batch) deleteAll(items []item) {
	if len(items) <= plainKeys || !b.mayJoin() {
		for _, old := range items {
			b.change(old, layout.Entry{}, nil)
		}
		return
	}
	var pack []byte
	for at, old := range items {
		change := b.advance(old, layout.Entry{}, true)
		b.head.Bytes += change.LogBytes() + change.TombstoneBytes() - change.ReplacedEntryBytes()
		pack = layout.AppendToPack(pack, change)
		if len(pack) >= layout.PackBytes || (at+1)%layout.PackChanges == 0 || at+1 == len(items) {
			b.write(Write{Record: Record{Key: layout.PackKey(change.Position), Value: pack}})
			pack = nil
		}
	}
}

// ContinueDeletion takes the next step of the head's deletion, in an empty batch. The last step makes all of them visible.
func (b *Batch) ContinueDeletion() error {
	return b.atomically(nil, (*Batch).stepDeletion)
}

func (b *Batch) stepDeletion() error {
	deletion := *b.head.Deletion
	items, hasMore, err := b.nextDeleted(deletion)
	if err != nil {
		return err
	}
	b.changes = deletion.Done
	b.deleteAll(items)

	if hasMore {
		deletion.Start = []byte(after(items[len(items)-1].key))
		deletion.Done = b.changes
		b.head.Deletion = &deletion
		return nil
	}
	if deletion.Lease != 0 {
		b.removeLease(deletion.Lease)
	}
	b.head.Deletion = nil
	return nil
}

// nextDeleted returns the keys for one step, and whether there may be more.
func (b *Batch) nextDeleted(deletion layout.Deletion) (items []item, hasMore bool, err error) {
	var leased, bytes int
	take := func(next item) (isFull bool) {
		items = append(items, next)
		bytes += packedBytes + len(next.key)
		if next.Lease != 0 {
			leased++
			bytes += writeOverhead + len(next.key)
		}
		return leased == stepLeasedKeys || bytes >= stepBytes || len(items) == plainKeys && !b.mayJoin()
	}
	if deletion.Lease == 0 {
		for next := range b.index.existing(Span{string(deletion.Start), string(deletion.End)}) {
			if take(next) {
				return items, true, nil
			}
		}
		return items, false, nil
	}
	err = b.eachAttached(deletion.Lease, string(deletion.Start), stepLeasedKeys, func(key string) error {
		next := b.newest(key)
		if next.Lease != deletion.Lease {
			return corrupt(fmt.Errorf("the key %.64q is attached to the lease %x, but does not have it", key, deletion.Lease))
		}
		if hasMore = take(next); hasMore {
			return errStop
		}
		return nil
	})
	return items, hasMore, err
}
