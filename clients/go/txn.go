package rushkv

import (
	"cmp"
	"context"
	"slices"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// Condition is a condition of a transaction. A change of the time to live affects none.
type Condition struct {
	message *v1.Condition
	err     error
}

func newCondition(key string, message *v1.Condition, err error) Condition {
	message.Key = []byte(key)
	return Condition{message, cmp.Or(checkKey(key), err)}
}

// Exists holds if the key exists.
func Exists(key string) Condition {
	return newCondition(key, &v1.Condition{Test: &v1.Condition_Exists{Exists: true}}, nil)
}

// Absent holds if the key does not exist.
func Absent(key string) Condition {
	return newCondition(key, &v1.Condition{Test: &v1.Condition_Absent{Absent: true}}, nil)
}

// HasValue holds if the key exists and has this value.
func HasValue(key, value string) Condition {
	return newCondition(key, &v1.Condition{Test: &v1.Condition_Value{Value: []byte(value)}}, checkValue(value))
}

// HasETag holds if the value has not changed since it had this ETag.
func HasETag(key, etag string) Condition {
	return newCondition(key, &v1.Condition{Test: &v1.Condition_Etag{Etag: etag}}, checkETag(etag))
}

// HasCreateRevision holds if the key was created at this revision, or if that is 0 and the key does not exist. For a
// lock, the revision is the fencing token of its holder.
func HasCreateRevision(key string, revision uint64) Condition {
	return newCondition(key, &v1.Condition{Test: &v1.Condition_CreateRevision{CreateRevision: revision}}, nil)
}

// unchanged holds if a range still has count records, none of which is newer than revision.
func unchanged(keys Keys, count int, revision uint64) Condition {
	test := &v1.Unchanged{Start: []byte(keys.start), End: []byte(keys.end), Count: uint64(count), Revision: revision}
	return Condition{message: &v1.Condition{Test: &v1.Condition_Unchanged{Unchanged: test}}}
}

// Txn is a transaction that is being built. Each method returns a new one.
type Txn struct {
	client          *Client
	ctx             context.Context
	conditions      []Condition
	then, otherwise []Op
}

// Txn starts to build a transaction, which tests conditions and runs one of two lists of operations: whole, and at one
// instant. Its keys can have up to 128 tags. To compute writes from what you read, use [Client.Transact].
func (c *Client) Txn(ctx context.Context) Txn {
	return Txn{client: c, ctx: ctx}
}

// If adds conditions, up to 1024 in total.
func (t Txn) If(conditions ...Condition) Txn {
	t.conditions = append(slices.Clip(t.conditions), conditions...)
	return t
}

// Then adds operations that run if all conditions hold, up to 1024 in total. Each sees the writes before it.
func (t Txn) Then(ops ...Op) Txn {
	t.then = append(slices.Clip(t.then), ops...)
	return t
}

// Else adds operations that run if a condition does not hold.
func (t Txn) Else(ops ...Op) Txn {
	t.otherwise = append(slices.Clip(t.otherwise), ops...)
	return t
}

// TxnResponse is the result of a transaction that has run.
type TxnResponse struct {
	// Succeeded says whether all conditions held.
	Succeeded bool
	// FailedCondition is the index of the first condition that did not hold, or -1. While other calls write to the keys, a
	// transaction with several tags and without Else may name a later one that did not hold.
	FailedCondition int
	// Results has one element for each operation that has run, unless ResultsLost is set.
	Results []OpResult
	// ResultsLost means that the transaction has run, but that Results is empty. This only happens to one that contains a
	// write and has more than 1 KiB of results, if it was retried or if the node had no memory for them.
	ResultsLost bool
}

// OpResult is the result of an operation in a transaction.
type OpResult struct {
	// Outcome is set for a write.
	Outcome
	// Records is set for a scan, and for a get of a key that exists.
	Records []Record
}

// Commit runs the transaction. A condition that does not hold is no error, so check [TxnResponse.Succeeded].
//
// If a write fails, for example because of its own [IfAbsent], none takes effect, and the error is [ErrConditionFailed].
// A transaction can read 4096 records of 16 MiB, and write and return 3 MiB.
func (t Txn) Commit() (TxnResponse, error) {
	request, err := t.request()
	if err != nil {
		return TxnResponse{}, err
	}
	response, err := observe(t.ctx, t.client, Call{Operation: "txn"}, func(c *Client) (*v1.PipelineResponse, error) {
		response, failure := c.pool.Do(t.ctx, &v1.PipelineRequest{Call: &v1.PipelineRequest_Txn{Txn: request}})
		return response, publicError(failure)
	})
	if err != nil {
		return TxnResponse{}, err
	}

	ran := response.GetTxn()
	result := TxnResponse{Succeeded: ran.Succeeded, FailedCondition: -1, ResultsLost: ran.ResultsLost}
	if ran.FailedCondition != nil {
		result.FailedCondition = int(*ran.FailedCondition)
	}
	for _, one := range ran.Results {
		var records []Record
		if record := one.GetGet().GetRecord(); record != nil {
			records = append(records, recordOf(record))
		}
		for _, record := range one.GetScan().GetRecords() {
			records = append(records, recordOf(record))
		}
		result.Results = append(result.Results, OpResult{outcomeOf(one), records})
	}
	return result, nil
}

func (t Txn) request() (*v1.TxnRequest, error) {
	request := &v1.TxnRequest{}
	size := 0
	for _, condition := range t.conditions {
		if condition.message == nil {
			return nil, invalid("a condition is the zero value; create it with a function such as Exists")
		}
		if condition.err != nil {
			return nil, condition.err
		}
		request.Conditions = append(request.Conditions, condition.message)
		size += len(condition.message.Key) + len(condition.message.GetValue())
	}
	for at, op := range slices.Concat(t.then, t.otherwise) {
		if err := op.check(); err != nil {
			return nil, err
		}
		if at < len(t.then) {
			request.Then = append(request.Then, op.message)
		} else {
			request.Otherwise = append(request.Otherwise, op.message)
		}
		size += op.bytes
	}
	return request, cmp.Or(
		checkSize("the transaction has", len(t.conditions), maxTxnItems, "conditions"),
		checkSize("the transaction has", max(len(t.then), len(t.otherwise)), maxTxnItems, "operations"),
		checkSize("the transaction is", size, maxMessageBytes, "bytes"),
	)
}
