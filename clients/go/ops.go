package rushkv

import (
	"cmp"
	"math"
	"time"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// Op is an operation for [Client.Txn] or [Client.Batch]. These report an invalid argument. You can use an Op any number of
// times, also concurrently.
type Op struct {
	// key is empty for a scan.
	key string
	// bytes is the size of the keys and the value.
	bytes   int
	message *v1.TxnOperation
	err     error
}

// OpPut sets a key, with the options of [Client.Put].
func OpPut(key, value string, opts ...PutOption) Op {
	o, err := collect("Put", opts)
	if o.has(ofTTL) && o.has(ofKeepTTL) {
		err = invalid("WithTTL conflicts with WithKeepTTL; use only one of them")
	}
	put := &v1.PutRequest{
		Key:          []byte(key),
		Value:        []byte(value),
		Precondition: o.precondition,
		TtlMs:        uint64(o.ttl.Milliseconds()),
		KeepTtl:      o.has(ofKeepTTL),
	}
	op := newOp(key, &v1.TxnOperation{Operation: &v1.TxnOperation_Put{Put: put}}, cmp.Or(err, checkValue(value)))
	op.bytes += len(value)
	return op
}

// OpDelete deletes a key, with the options of [Client.Delete].
func OpDelete(key string, opts ...Precondition) Op {
	o, err := collect("Delete", opts)
	request := &v1.DeleteRequest{Key: []byte(key), Precondition: o.precondition}
	return newOp(key, &v1.TxnOperation{Operation: &v1.TxnOperation_Delete{Delete: request}}, err)
}

// OpTouch makes a key expire after ttl, with the options of [Client.Touch].
func OpTouch(key string, ttl time.Duration, opts ...Precondition) Op {
	o, err := collect("Touch", opts)
	touch := &v1.TouchRequest{Key: []byte(key), TtlMs: uint64(ttl.Milliseconds()), Precondition: o.precondition}
	return newOp(key, &v1.TxnOperation{Operation: &v1.TxnOperation_Touch{Touch: touch}}, cmp.Or(err, checkTTL(ttl)))
}

// OpPersist removes the time to live of a key, with the options of [Client.Persist].
func OpPersist(key string, opts ...Precondition) Op {
	o, err := collect("Persist", opts)
	touch := &v1.TouchRequest{Key: []byte(key), Persist: true, Precondition: o.precondition}
	return newOp(key, &v1.TxnOperation{Operation: &v1.TxnOperation_Touch{Touch: touch}}, err)
}

// OpAdd adds to a counter, with the options of [Client.Add].
func OpAdd(key string, delta int64, opts ...AddOption) Op {
	o, err := collect("Add", opts)
	add := &v1.AddRequest{Key: []byte(key), Delta: delta, Precondition: o.precondition, TtlMs: uint64(o.ttl.Milliseconds())}
	return newOp(key, &v1.TxnOperation{Operation: &v1.TxnOperation_Add{Add: add}}, err)
}

// OpGet reads a key in a transaction.
func OpGet(key string) Op {
	return newOp(key, &v1.TxnOperation{Operation: &v1.TxnOperation_Get{Get: &v1.GetRequest{Key: []byte(key)}}}, nil)
}

// OpScan reads a range in a transaction. The range must be within one tag, such as Prefix("{jobs}/"). The options are
// [WithLimit], [WithKeysOnly] and [WithReverse].
func OpScan(keys Keys, opts ...RangeOption) Op {
	o, err := collect("OpScan", opts)
	scan := &v1.TxnScan{
		Start:    []byte(keys.start),
		End:      []byte(keys.end),
		Limit:    uint32(min(o.limit, math.MaxInt32)),
		KeysOnly: o.has(ofKeysOnly),
		Reverse:  o.has(ofReverse),
	}
	message := &v1.TxnOperation{Operation: &v1.TxnOperation_Scan{Scan: scan}}
	return Op{bytes: len(keys.start) + len(keys.end), message: message, err: cmp.Or(err, keys.check())}
}

func newOp(key string, message *v1.TxnOperation, err error) Op {
	return Op{key: key, bytes: len(key), message: message, err: cmp.Or(checkKey(key), err)}
}

func (op Op) check() error {
	if op.message == nil {
		return invalid("an operation is the zero value; create it with a function such as OpPut")
	}
	return op.err
}

// asCall converts a write that nobody else refers to, because its request then gets an id.
func (op Op) asCall() *v1.PipelineRequest {
	switch write := op.message.Operation.(type) {
	case *v1.TxnOperation_Put:
		return &v1.PipelineRequest{Call: &v1.PipelineRequest_Put{Put: write.Put}}
	case *v1.TxnOperation_Delete:
		return &v1.PipelineRequest{Call: &v1.PipelineRequest_Delete{Delete: write.Delete}}
	case *v1.TxnOperation_Touch:
		return &v1.PipelineRequest{Call: &v1.PipelineRequest_Touch{Touch: write.Touch}}
	}
	return &v1.PipelineRequest{Call: &v1.PipelineRequest_Add{Add: op.message.GetAdd()}}
}

// asWrite returns nil for a read.
func (op Op) asWrite() *v1.WriteOperation {
	switch write := op.message.GetOperation().(type) {
	case *v1.TxnOperation_Put:
		return &v1.WriteOperation{Operation: &v1.WriteOperation_Put{Put: write.Put}}
	case *v1.TxnOperation_Delete:
		return &v1.WriteOperation{Operation: &v1.WriteOperation_Delete{Delete: write.Delete}}
	case *v1.TxnOperation_Touch:
		return &v1.WriteOperation{Operation: &v1.WriteOperation_Touch{Touch: write.Touch}}
	case *v1.TxnOperation_Add:
		return &v1.WriteOperation{Operation: &v1.WriteOperation_Add{Add: write.Add}}
	}
	return nil
}
