package mvcc

import (
	"bytes"
	"cmp"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// maxTxnScanned ends a transaction that writes, because all other writes wait for it.
const maxTxnScanned = 1_000_000

var errTxnScansTooMuch = status.Errorf(codes.InvalidArgument,
	"rushkv-etcd: the ranges of the transaction have more than %d keys in total; read them in a transaction without writes", maxTxnScanned)

func (v *View) checkScanned() error {
	if v.pending != nil && v.scanned > maxTxnScanned {
		return errTxnScansTooMuch
	}
	return nil
}

// plan is a transaction whose conditions are tested.
type plan struct {
	succeeded bool
	ops       []*pb.RequestOp
	// nested contains the plans of the operations that are transactions.
	nested map[*pb.TxnRequest]*plan
}

// IsReadOnly reports whether no branch of a transaction writes.
func IsReadOnly(r *pb.TxnRequest) bool {
	return !slices.ContainsFunc(slices.Concat(r.Success, r.Failure), func(op *pb.RequestOp) bool {
		if nested := op.GetRequestTxn(); nested != nil {
			return !IsReadOnly(nested)
		}
		return op.GetRequestRange() == nil
	})
}

// ReadTxn answers a request that has passed [CheckTxn] and [IsReadOnly].
func (v *View) ReadTxn(r *pb.TxnRequest) (*pb.TxnResponse, error) {
	return (&Batch{View: v}).Txn(r)
}

// Txn evaluates a request that has passed [CheckTxn].
func (b *Batch) Txn(r *pb.TxnRequest) (*pb.TxnResponse, error) {
	// No condition sees a write of the transaction, not even a nested one.
	chosen, err := b.choose(r)
	if err != nil {
		return nil, err
	}
	if err := b.checkPlan(chosen); err != nil {
		return nil, err
	}
	response, err := b.run(chosen)
	if err != nil {
		return nil, err
	}
	response.Header = b.header()
	return response, nil
}

func (v *View) choose(r *pb.TxnRequest) (*plan, error) {
	chosen := &plan{succeeded: true, ops: r.Success}
	for _, condition := range r.Compare {
		holds, err := v.test(condition)
		if err := cmp.Or(err, v.checkScanned()); err != nil {
			return nil, err
		}
		if !holds {
			chosen = &plan{ops: r.Failure}
			break
		}
	}
	for _, op := range chosen.ops {
		nested := op.GetRequestTxn()
		if nested == nil {
			continue
		}
		if chosen.nested == nil {
			chosen.nested = map[*pb.TxnRequest]*plan{}
		}
		var err error
		if chosen.nested[nested], err = v.choose(nested); err != nil {
			return nil, err
		}
	}
	return chosen, nil
}

// test reports whether a condition holds for each key of its range. An empty range has one key of zeros, but no value.
func (v *View) test(condition *pb.Compare) (bool, error) {
	items, _, err := v.collect(SpanOf(condition.Key, condition.RangeEnd), v.Revision(), math.MaxInt64)
	if err != nil {
		return false, err
	}
	comparesValues := condition.Target == pb.Compare_VALUE
	if len(items) == 0 {
		return !comparesValues && holdsFor(condition, item{}), nil
	}
	if comparesValues {
		if err := v.loadValues(items, v.Revision()); err != nil {
			return false, err
		}
	}
	return !slices.ContainsFunc(items, func(next item) bool { return !holdsFor(condition, next) }), nil
}

// holdsFor follows etcd for numbers that the protocol does not define: such a target is equal, and such a result holds.
func holdsFor(condition *pb.Compare, subject item) bool {
	order := 0
	switch condition.Target {
	case pb.Compare_VERSION:
		order = cmp.Compare(subject.Version, condition.GetVersion())
	case pb.Compare_CREATE:
		order = cmp.Compare(subject.CreateRevision, condition.GetCreateRevision())
	case pb.Compare_MOD:
		order = cmp.Compare(subject.Revision, condition.GetModRevision())
	case pb.Compare_VALUE:
		order = bytes.Compare(subject.value, condition.GetValue())
	case pb.Compare_LEASE:
		order = cmp.Compare(subject.Lease, condition.GetLease())
	}
	switch condition.Result {
	case pb.Compare_EQUAL:
		return order == 0
	case pb.Compare_GREATER:
		return order > 0
	case pb.Compare_LESS:
		return order < 0
	case pb.Compare_NOT_EQUAL:
		return order != 0
	}
	return true
}

// checkPlan finds the first operation that is impossible in the state before the transaction.
func (b *Batch) checkPlan(chosen *plan) error {
	for _, op := range chosen.ops {
		var err error
		switch op := op.Request.(type) {
		case *pb.RequestOp_RequestRange:
			if revision := op.RequestRange.Revision; revision != 0 {
				err = b.checkRevision(revision)
			}
		case *pb.RequestOp_RequestPut:
			if err = b.checkQuota(); err == nil {
				_, err = b.target(op.RequestPut)
			}
		case *pb.RequestOp_RequestTxn:
			err = b.checkPlan(chosen.nested[op.RequestTxn])
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (b *Batch) run(chosen *plan) (*pb.TxnResponse, error) {
	response := &pb.TxnResponse{Header: &pb.ResponseHeader{}, Succeeded: chosen.succeeded}
	for _, op := range chosen.ops {
		result, err := b.runOp(chosen, op)
		if err := cmp.Or(err, b.checkScanned()); err != nil {
			return nil, err
		}
		response.Responses = append(response.Responses, result)
	}
	return response, nil
}

func (b *Batch) runOp(chosen *plan, op *pb.RequestOp) (*pb.ResponseOp, error) {
	switch op := op.Request.(type) {
	case *pb.RequestOp_RequestRange:
		response, err := b.Range(op.RequestRange)
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: response}}, err
	case *pb.RequestOp_RequestPut:
		response, err := b.put(op.RequestPut)
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: response}}, err
	case *pb.RequestOp_RequestDeleteRange:
		response, err := b.deleteInTxn(op.RequestDeleteRange)
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: response}}, err
	}
	response, err := b.run(chosen.nested[op.GetRequestTxn()])
	return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: response}}, err
}
