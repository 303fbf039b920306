package mvcc

import (
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

// stepKeys is the number of keys that an empty batch can always delete.
const stepKeys = 250

// DeleteRange evaluates a request that has passed [CheckDelete]. A large range is only noted in the head. Its deletion is then certain,
// but the response is not valid before the head has reached its revision.
func (b *Batch) DeleteRange(r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	response, items, err := b.findDeleted(r, stepKeys)
	if err != nil {
		return nil, err
	}
	if response.Deleted <= stepKeys {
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
	response, items, err := b.findDeleted(r, maxWrites)
	if err != nil {
		return nil, err
	}
	if response.Deleted > maxWrites {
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
	for _, old := range items {
		b.change(old, layout.Entry{}, nil)
	}
}

// ContinueDeletion takes the next step of the head's deletion, in an empty batch. The last step makes all of them visible.
func (b *Batch) ContinueDeletion() error {
	return b.atomically(nil, (*Batch).stepDeletion)
}

func (b *Batch) stepDeletion() error {
	deletion := *b.head.Deletion
	items, err := b.nextDeleted(deletion)
	if err != nil {
		return err
	}
	b.changes = deletion.Done
	b.deleteAll(items)

	if len(items) == stepKeys {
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

// nextDeleted returns up to stepKeys keys.
func (b *Batch) nextDeleted(deletion layout.Deletion) ([]item, error) {
	if deletion.Lease != 0 {
		return b.attachedItems(deletion.Lease, string(deletion.Start))
	}
	var items []item
	err := b.each(Span{string(deletion.Start), string(deletion.End)}, b.head.Revision, stepKeys, func(next item) error {
		items = append(items, next)
		if len(items) == stepKeys {
			return errStop
		}
		return nil
	})
	return items, err
}
