package transport

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/rushkv/rushkv/clients/go/internal/keyhash"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// writeRequests is implemented by each message that can contain a write.
type writeRequests interface {
	GetPut() *v1.PutRequest
	GetDelete() *v1.DeleteRequest
	GetTouch() *v1.TouchRequest
	GetAdd() *v1.AddRequest
}

// WriteResponses is implemented by each message that can contain the outcome of a write.
type WriteResponses interface {
	GetPut() *v1.PutResponse
	GetDelete() *v1.DeleteResponse
	GetTouch() *v1.TouchResponse
	GetAdd() *v1.AddResponse
}

// keyOfWrite returns nil if the message contains no write.
func keyOfWrite(m writeRequests) []byte {
	switch {
	case m.GetPut() != nil:
		return m.GetPut().Key
	case m.GetDelete() != nil:
		return m.GetDelete().Key
	case m.GetTouch() != nil:
		return m.GetTouch().Key
	}
	return m.GetAdd().GetKey()
}

// revisionOfWrite returns 0 if the message contains no outcome of a write.
func revisionOfWrite(m WriteResponses) uint64 {
	return max(m.GetPut().GetRevision(), m.GetDelete().GetRevision(), m.GetTouch().GetRevision(), m.GetAdd().GetRevision())
}

// answersWrite reports whether a response contains the kind of write that its request does.
func answersWrite(request writeRequests, response WriteResponses) bool {
	return (request.GetPut() != nil) == (response.GetPut() != nil) &&
		(request.GetDelete() != nil) == (response.GetDelete() != nil) &&
		(request.GetTouch() != nil) == (response.GetTouch() != nil) &&
		(request.GetAdd() != nil) == (response.GetAdd() != nil)
}

// answers reports whether a response fits its request.
func answers(request *v1.PipelineRequest, response *v1.PipelineResponse) bool {
	if txn, outcome := request.GetTxn(), response.GetTxn(); txn != nil {
		return outcome != nil && (outcome.ResultsLost || len(outcome.Results) == len(branch(txn, outcome)))
	}
	return answersWrite(request, response) && (request.GetGet() != nil) == (response.GetGet() != nil)
}

// branch returns the operations that have run.
func branch(txn *v1.TxnRequest, outcome *v1.TxnResponse) []*v1.TxnOperation {
	if outcome.Succeeded {
		return txn.Then
	}
	return txn.Otherwise
}

func isWrite(request *v1.PipelineRequest) bool {
	if txn := request.GetTxn(); txn != nil {
		writes := func(op *v1.TxnOperation) bool { return op.GetGet() == nil && op.GetScan() == nil }
		return slices.ContainsFunc(txn.Then, writes) || slices.ContainsFunc(txn.Otherwise, writes)
	}
	return request.GetGet() == nil
}

// hashOf returns the hash whose leader runs a request. For a transaction, this is the highest one.
func hashOf(request *v1.PipelineRequest) uint64 {
	if get := request.GetGet(); get != nil {
		return keyhash.Of(get.Key)
	}
	txn := request.GetTxn()
	if txn == nil {
		return keyhash.Of(keyOfWrite(request))
	}
	var highest uint64
	forEachHash(txn, func(hash uint64) { highest = max(highest, hash) })
	return highest
}

// hasManyTags reports whether a transaction may be slow. Under contention, it locks its partitions one after the other.
func hasManyTags(txn *v1.TxnRequest) bool {
	const few = 16
	if len(txn.GetConditions())+len(txn.GetThen())+len(txn.GetOtherwise()) <= few {
		return false
	}
	tags := map[uint64]bool{}
	forEachHash(txn, func(hash uint64) { tags[hash] = true })
	return len(tags) > few
}

func forEachHash(txn *v1.TxnRequest, visit func(hash uint64)) {
	include := func(keys ...[]byte) {
		for _, key := range keys {
			if len(key) > 0 {
				visit(keyhash.Of(key))
			}
		}
	}
	for _, condition := range txn.Conditions {
		include(condition.Key, condition.GetUnchanged().GetStart())
	}
	for _, op := range slices.Concat(txn.Then, txn.Otherwise) {
		include(keyOfWrite(op), op.GetGet().GetKey(), op.GetScan().GetStart())
	}
}

func setRequestID(request *v1.PipelineRequest, id []byte, knownRevision uint64) {
	switch call := request.Call.(type) {
	case *v1.PipelineRequest_Put:
		call.Put.RequestId, call.Put.KnownRevision = id, knownRevision
	case *v1.PipelineRequest_Delete:
		call.Delete.RequestId, call.Delete.KnownRevision = id, knownRevision
	case *v1.PipelineRequest_Touch:
		call.Touch.RequestId, call.Touch.KnownRevision = id, knownRevision
	case *v1.PipelineRequest_Add:
		call.Add.RequestId, call.Add.KnownRevision = id, knownRevision
	case *v1.PipelineRequest_Txn:
		call.Txn.RequestId, call.Txn.KnownRevision = id, knownRevision
	}
}

// asUnaryCall returns the method and the messages that make a request without a pipeline. response is a part of whole.
func asUnaryCall(request *v1.PipelineRequest) (method string, message, response proto.Message, whole *v1.PipelineResponse) {
	whole = &v1.PipelineResponse{}
	switch call := request.Call.(type) {
	case *v1.PipelineRequest_Get:
		whole.Outcome = &v1.PipelineResponse_Get{Get: &v1.GetResponse{}}
		return v1.Kv_Get_FullMethodName, call.Get, whole.GetGet(), whole
	case *v1.PipelineRequest_Put:
		whole.Outcome = &v1.PipelineResponse_Put{Put: &v1.PutResponse{}}
		return v1.Kv_Put_FullMethodName, call.Put, whole.GetPut(), whole
	case *v1.PipelineRequest_Delete:
		whole.Outcome = &v1.PipelineResponse_Delete{Delete: &v1.DeleteResponse{}}
		return v1.Kv_Delete_FullMethodName, call.Delete, whole.GetDelete(), whole
	case *v1.PipelineRequest_Touch:
		whole.Outcome = &v1.PipelineResponse_Touch{Touch: &v1.TouchResponse{}}
		return v1.Kv_Touch_FullMethodName, call.Touch, whole.GetTouch(), whole
	case *v1.PipelineRequest_Add:
		whole.Outcome = &v1.PipelineResponse_Add{Add: &v1.AddResponse{}}
		return v1.Kv_Add_FullMethodName, call.Add, whole.GetAdd(), whole
	}
	whole.Outcome = &v1.PipelineResponse_Txn{Txn: &v1.TxnResponse{}}
	return v1.Kv_Txn_FullMethodName, request.GetTxn(), whole.GetTxn(), whole
}
