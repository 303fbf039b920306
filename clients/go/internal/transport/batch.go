package transport

import (
	"context"
	"sync"

	"github.com/rushkv/rushkv/clients/go/internal/keyhash"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// WriteResult contains either the outcome of a write in a batch, or its error.
type WriteResult struct {
	Outcome *v1.WriteOutcome
	Err     *Error
}

// batchedWrite is an operation of a batch.
type batchedWrite struct {
	op       *v1.WriteOperation
	hash     uint64
	progress progress
	result   *WriteResult
}

// WriteBatch sends one request to each leader, concurrently. It returns one result for each operation.
func (p *Pool) WriteBatch(ctx context.Context, ops []*v1.WriteOperation) []WriteResult {
	hashes := make([]uint64, len(ops))
	for at, op := range ops {
		hashes[at] = keyhash.Of(keyOfWrite(op))
	}
	results := make([]WriteResult, len(ops))
	p.forEachLeader(ctx, hashes, func(c *call, positions []int) {
		writes := make([]*batchedWrite, len(positions))
		for at, position := range positions {
			writes[at] = &batchedWrite{op: ops[position], hash: hashes[position], result: &results[position]}
		}
		c.writeAll(writes)
	})
	return results
}

func (p *Pool) forEachLeader(ctx context.Context, hashes []uint64, send func(c *call, positions []int)) {
	own := p.cluster.Load()
	if own == nil {
		own = newCluster("")
	}
	deadline := p.Deadline(ctx)
	var parts sync.WaitGroup
	for _, positions := range own.groupByLeader(hashes) {
		parts.Go(func() { send(p.newCall(ctx, deadline), positions) })
	}
	parts.Wait()
}

// writeAll retries the failed operations together, in their order, and sets the results of all.
func (c *call) writeAll(pending []*batchedWrite) {
	id := newRequestID()
	for len(pending) > 0 {
		a, err := c.next(toLeaderOf(pending[0].hash))
		if err != nil {
			for _, w := range pending {
				w.result.Err = w.progress.report(err)
			}
			return
		}
		request := &v1.BatchWriteRequest{RequestId: id}
		for _, w := range pending {
			if !w.progress.prepare(a.cluster, w.hash) {
				return
			}
			request.Operations = append(request.Operations, w.op)
			request.KnownRevisions = append(request.KnownRevisions, w.progress.revision)
		}

		var response v1.BatchWriteResponse
		forwarded, err := a.invoke(c.ctx, v1.Kv_BatchWrite_FullMethodName, request, &response)
		if err == nil && len(response.Outcomes) != len(pending) {
			err = invalidResponse(a.node)
		}
		results := make([]WriteResult, len(pending))
		for at, w := range pending {
			if results[at].Err = err; err == nil {
				results[at] = resultOfWrite(a.node, w.op, response.Outcomes[at])
			}
		}
		c.observe(a, forwarded, results[0].Err)

		var next step
		if pending, next, err = settle(pending, results); next == stop {
			return
		} else if next == retryElsewhere {
			c.tryElsewhere(a, err)
		}
	}
}

func resultOfWrite(n *node, op *v1.WriteOperation, outcome *v1.WriteOutcome) WriteResult {
	switch {
	case outcome.GetError() != nil:
		return WriteResult{Err: errorOfOperation(n, outcome.GetError())}
	case !answersWrite(op, outcome):
		return WriteResult{Err: invalidResponse(n)}
	}
	return WriteResult{Outcome: outcome}
}

// settle records the results of an attempt. It returns the operations to retry, how to do that, and why.
func settle(sent []*batchedWrite, results []WriteResult) (pending []*batchedWrite, next step, cause *Error) {
	for at, w := range sent {
		*w.result = results[at]
		if w.result.Err == nil {
			w.progress.cluster.raiseRevision(w.hash, revisionOfWrite(w.result.Outcome))
			continue
		}
		report, own := w.progress.fail(w.result.Err)
		w.result.Err = report
		if own != stop {
			pending = append(pending, w)
			cause = results[at].Err
		}
		// An operation that stays in doubt could still overwrite a retried one, so it stops them all.
		if own != stop || report.MayHaveHappened {
			next = max(next, own)
		}
	}
	return pending, next, cause
}

// GetBatch returns the record of each key, or nil if it does not exist.
func (p *Pool) GetBatch(ctx context.Context, keys [][]byte, snapshot string) ([]*v1.Record, *Error) {
	hashes := make([]uint64, len(keys))
	for at, key := range keys {
		hashes[at] = keyhash.Of(key)
	}
	records := make([]*v1.Record, len(keys))
	failures := make(chan *Error, 1)
	p.forEachLeader(ctx, hashes, func(c *call, pending []int) {
		var err *Error
		for len(pending) > 0 && err == nil {
			// Any node can read a snapshot, so a success would not show who leads.
			to := route{toLeader: snapshot == "", hash: hashes[pending[0]], isSpread: true, near: hashes[pending[0]]}
			err = c.read(to, func(a attempt) (forwarded hint, err *Error) {
				pending, forwarded, err = a.getSome(ctx, keys, snapshot, pending, records)
				return forwarded, err
			})
		}
		if err != nil {
			select {
			case failures <- err:
			default:
			}
		}
	})
	select {
	case err := <-failures:
		return nil, err
	default:
		return records, nil
	}
}

// getSome requests the keys at some positions, and stores their records. It returns the positions that are left.
func (a attempt) getSome(ctx context.Context, keys [][]byte, snapshot string, positions []int, records []*v1.Record) ([]int, hint, *Error) {
	a.node.load.Add(1)
	defer a.node.load.Add(-1)
	request := &v1.BatchGetRequest{Snapshot: snapshot}
	for _, position := range positions {
		request.Keys = append(request.Keys, keys[position])
	}
	var response v1.BatchGetResponse
	forwarded, err := a.invoke(ctx, v1.Kv_BatchGet_FullMethodName, request, &response)
	if err == nil && len(response.Results) != len(positions) {
		err = invalidResponse(a.node)
	}
	if err != nil {
		return positions, forwarded, err
	}

	var left []int
	for at, result := range response.Results {
		if result.GetRecord() != nil || result.GetNotFound() {
			records[positions[at]] = result.GetRecord()
			continue
		}
		left = append(left, positions[at])
		if failure := result.GetError(); failure != nil && (err == nil || IsTemporary(err.Reason)) {
			err = errorOfOperation(a.node, failure)
		}
	}
	// The other keys did not fit into the response, but one always does.
	if err == nil && len(left) == len(positions) {
		err = invalidResponse(a.node)
	}
	return left, forwarded, err
}
