package linearizability

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

const (
	// patience outlasts any fault, also on a busy machine.
	patience = 2 * time.Minute
	// impatience is shorter than most faults, so that some writes end with an unknown outcome.
	impatience = 700 * time.Millisecond
	// maxThinkTime keeps the histories short.
	maxThinkTime = 150 * time.Millisecond
)

// history records the calls of several workers to keys of its own.
type history struct {
	t       *testing.T
	name    string
	started time.Time
	// execute makes a call. Tests replace it to plant a bug.
	execute func(ctx context.Context, kv *rushkv.Client, in input) (output, error)

	mu         sync.Mutex
	operations []porcupine.Operation
}

func newHistory(t *testing.T, name string) *history {
	h := &history{t: t, name: name, started: time.Now()}
	h.execute = h.call
	return h
}

// run makes calls with one worker for each client until stop is closed, and then reads all keys.
func (h *history) run(clients []*rushkv.Client, stop <-chan struct{}) {
	var workers sync.WaitGroup
	for id, kv := range clients {
		workers.Go(func() { (&worker{history: h, id: id, kv: kv, isPatient: id%3 == 0}).run(stop) })
	}
	workers.Wait()
	last := &worker{history: h, id: len(clients), kv: clients[0], isPatient: true}
	last.call(input{then: stepsOn(get, rand.Perm(keys))})
}

func (h *history) key(number int) string {
	return fmt.Sprint(h.name, "/", number)
}

func (h *history) ops(steps []step) (ops []rushkv.Op) {
	for _, s := range steps {
		ops = append(ops, map[action]rushkv.Op{
			get:    rushkv.OpGet(h.key(s.key)),
			put:    rushkv.OpPut(h.key(s.key), strconv.FormatInt(s.number, 10)),
			add:    rushkv.OpAdd(h.key(s.key), s.number),
			remove: rushkv.OpDelete(h.key(s.key)),
		}[s.action])
	}
	return ops
}

// call uses the method for a single key if there is one.
func (h *history) call(ctx context.Context, kv *rushkv.Client, in input) (output, error) {
	if len(in.conditions) == 0 && len(in.then) == 1 {
		result, err := h.callSingle(ctx, kv, in.then[0])
		return output{succeeded: true, results: []int64{resultOf(in.then[0], result)}}, err
	}
	txn := kv.Txn(ctx).Then(h.ops(in.then)...).Else(h.ops(in.otherwise)...)
	for _, c := range in.conditions {
		if c.number == 0 {
			txn = txn.If(rushkv.Absent(h.key(c.key)))
		} else {
			txn = txn.If(rushkv.HasValue(h.key(c.key), strconv.FormatInt(c.number, 10)))
		}
	}
	response, err := txn.Commit()
	out, steps := output{succeeded: response.Succeeded}, in.otherwise
	if response.Succeeded {
		steps = in.then
	}
	for at, result := range response.Results {
		out.results = append(out.results, resultOf(steps[at], result))
	}
	return out, err
}

func (h *history) callSingle(ctx context.Context, kv *rushkv.Client, s step) (result rushkv.OpResult, err error) {
	switch s.action {
	case get:
		var record rushkv.Record
		if record, err = kv.Get(ctx, h.key(s.key)); errors.Is(err, rushkv.ErrNotFound) {
			return result, nil
		}
		result.Records = []rushkv.Record{record}
	case put:
		result.Outcome, err = kv.Put(ctx, h.key(s.key), strconv.FormatInt(s.number, 10))
	case add:
		result.Sum, err = kv.Add(ctx, h.key(s.key), s.number)
	case remove:
		result.Existed, err = kv.Delete(ctx, h.key(s.key))
	}
	return result, err
}

func resultOf(s step, result rushkv.OpResult) int64 {
	switch {
	case len(result.Records) > 0:
		// A value that is no number becomes 0, which the check then rejects.
		value, _ := strconv.ParseInt(string(result.Records[0].Value), 10, 64)
		return value
	case s.action == add:
		return result.Sum
	case result.Existed:
		return 1
	}
	return 0
}

// worker makes one call after another.
type worker struct {
	*history
	id int
	kv *rushkv.Client
	// A worker becomes patient after its first unknown outcome, because each of them doubles the work of the check.
	isPatient bool
	// seen has the values that it has last read or written, so that its conditions often hold.
	seen store
}

func (w *worker) run(stop <-chan struct{}) {
	for {
		select {
		case <-stop:
			return
		case <-time.After(rand.N(maxThinkTime)):
		}
		order := rand.Perm(keys)
		switch choice := rand.N(10); choice {
		case 0, 1, 2, 3, 4, 5:
			w.call(input{then: stepsOn([]action{get, get, put, add, add, remove}[choice], order[:1])})
		case 6:
			w.call(input{then: stepsOn(get, order)})
		case 7:
			w.call(input{then: append(stepsOn(put, order[:2]), stepsOn(add, order[2:3])...)})
		case 8:
			unchanged := []step{{key: order[0], number: w.seen[order[0]]}}
			w.call(input{conditions: unchanged, then: stepsOn(put, order[:2]), otherwise: stepsOn(get, order[:3])})
		case 9:
			w.batch(stepsOn(add, order[:2]))
		}
	}
}

// stepsOn chooses numbers that are unlikely to occur twice.
func stepsOn(a action, keys []int) (steps []step) {
	for _, key := range keys {
		steps = append(steps, step{a, key, 1 + rand.Int64N(1e9)})
	}
	return steps
}

func (w *worker) context() (context.Context, context.CancelFunc) {
	if w.isPatient {
		return context.WithTimeout(context.Background(), patience)
	}
	return context.WithTimeout(context.Background(), impatience)
}

func (w *worker) call(in input) {
	ctx, cancel := w.context()
	defer cancel()
	started := time.Since(w.started)
	out, err := w.execute(ctx, w.kv, in)
	w.record(started, in, out, err)
}

// batch records each write on its own, because a batch is not atomic.
func (w *worker) batch(steps []step) {
	ctx, cancel := w.context()
	defer cancel()
	started := time.Since(w.started)
	results, _ := w.kv.Batch(ctx, w.ops(steps)...)
	for at, s := range steps {
		w.record(started, input{then: []step{s}}, output{succeeded: true, results: []int64{results[at].Sum}}, results[at].Err)
	}
}

func (w *worker) record(started time.Duration, in input, out output, err error) {
	operation := porcupine.Operation{ClientId: w.id, Input: in, Output: out, Call: int64(started), Return: int64(time.Since(w.started))}
	switch {
	case errors.Is(err, rushkv.ErrOutcomeUnknown) && in.writes():
		operation.Output, operation.Return = output{isUnknown: true}, math.MaxInt64
		w.isPatient = true
	case errors.Is(err, rushkv.ErrUnavailable) && time.Since(w.started)-started < patience:
		// The library promises that this had no effect. Otherwise, a later read has no explanation.
		return
	case err != nil:
		w.t.Errorf("%s: %v: %v", w.name, in, err)
		return
	}
	if err == nil && len(in.conditions) == 0 {
		for at, s := range in.then {
			w.seen[s.key] = map[action]int64{get: out.results[at], add: out.results[at], put: s.number}[s.action]
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.operations = append(w.operations, operation)
}
