package linearizability

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	rushkv "github.com/rushkv/rushkv/clients/go"
	"github.com/rushkv/rushkv/clients/go/internal/testcluster"
)

const (
	workers = 6
	// historiesPerFault run side by side, so that each contains a whole fault.
	historiesPerFault = 5
	// minOperations keeps a history in which nothing has worked from passing.
	minOperations = 60
	checkTimeout  = 2 * time.Minute
)

func start(t *testing.T, size int) (*testcluster.Cluster, []*rushkv.Client) {
	cluster, err := testcluster.Start(size)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(cluster.Close)
	var clients []*rushkv.Client
	for range workers {
		kv, err := rushkv.New(rushkv.Config{URL: cluster.URL()})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { kv.Close() })
		clients = append(clients, kv)
	}
	return cluster, clients
}

// during runs the histories from before an event until after it.
func during(t *testing.T, histories []*history, clients []*rushkv.Client, event func() error) {
	stop := make(chan struct{})
	var running sync.WaitGroup
	defer running.Wait()
	defer close(stop)
	for _, h := range histories {
		running.Go(func() { h.run(clients, stop) })
	}
	awaitOperations(t, histories, minOperations/2)
	if err := event(); err != nil {
		t.Fatal(err)
	}
	awaitOperations(t, histories, minOperations/2)
}

func awaitOperations(t *testing.T, histories []*history, count int) {
	length := func(h *history) int {
		h.mu.Lock()
		defer h.mu.Unlock()
		return len(h.operations)
	}
	var goals []int
	for _, h := range histories {
		goals = append(goals, length(h)+count)
	}
	deadline := time.Now().Add(patience)
	for at, h := range histories {
		for ; length(h) < goals[at]; time.Sleep(10 * time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("%s makes no progress", h.name)
			}
		}
	}
}

// kill lasts long enough for an election about half of the time.
func kill(nodes []*testcluster.Node) (err error) {
	for _, n := range nodes {
		n.Kill()
	}
	time.Sleep(rand.N(3 * time.Second))
	for _, n := range nodes {
		err = cmp.Or(err, n.Start())
	}
	for _, n := range nodes {
		err = cmp.Or(err, n.AwaitReady())
	}
	return err
}

// pause leaves requests in the sockets of the nodes, which they read long after the clients have retried them.
func pause(nodes []*testcluster.Node) (err error) {
	for _, n := range nodes {
		err = cmp.Or(err, n.Pause())
	}
	time.Sleep(time.Second + rand.N(3*time.Second))
	for _, n := range nodes {
		err = cmp.Or(err, n.Resume())
	}
	return err
}

func TestHistoriesUnderKillsAndPausesAreLinearizable(t *testing.T) {
	total := 200
	if testing.Short() {
		total = 20
	}
	cluster, clients := start(t, 3)
	operations, unknown := 0, 0
	for round := range total / historiesPerFault {
		var histories []*history
		for number := range historiesPerFault {
			histories = append(histories, newHistory(t, fmt.Sprint("history-", round*historiesPerFault+number)))
		}
		// Most faults affect one node, and some a majority or all.
		var nodes []*testcluster.Node
		for _, at := range rand.Perm(3)[:[]int{1, 1, 1, 2, 3}[round%5]] {
			nodes = append(nodes, cluster.Nodes[at])
		}
		fault := []func([]*testcluster.Node) error{kill, pause}[round%2]
		during(t, histories, clients, func() error { return fault(nodes) })

		for _, h := range histories {
			// A check that times out has the result Unknown.
			if result, details := porcupine.CheckOperationsVerbose(model, h.operations, checkTimeout); result != porcupine.Ok {
				path := filepath.Join(os.TempDir(), "rushkv-"+h.name+".html")
				t.Fatalf("the result for %s is %s; see %s (error: %v)", h.name, result, path, porcupine.VisualizePath(model, details, path))
			}
			operations += len(h.operations)
			for _, operation := range h.operations {
				if operation.Output.(output).isUnknown {
					unknown++
				}
			}
		}
	}
	t.Logf("%d histories, %d operations, %d of them with an unknown outcome", total, operations, unknown)
	if unknown == 0 {
		t.Error("no fault has interrupted a write")
	}
}

// bug replaces a call, for which it can make any real calls.
type bug func(real func(input) (output, error), in input) (output, error)

// staleRead answers each get with the result of the first one for its key.
func staleRead() bug {
	var cache sync.Map
	return func(real func(input) (output, error), in input) (output, error) {
		out, err := real(in)
		if err == nil && len(in.then) == 1 && in.then[0].action == get {
			first, _ := cache.LoadOrStore(in.then[0].key, out)
			out = first.(output)
		}
		return out, err
	}
}

// doubledAdd sends an addition again, as a retry without a request id would. It returns the first sum, so only a later call
// can reveal this.
func doubledAdd(real func(input) (output, error), in input) (output, error) {
	out, err := real(in)
	if len(in.then) == 1 && in.then[0].action == add {
		real(in)
	}
	return out, err
}

// tornTransaction makes the writes of a transaction one after another. Each key on its own stays linearizable.
func tornTransaction(real func(input) (output, error), in input) (output, error) {
	if len(in.conditions) > 0 || len(in.then) == 1 || !in.writes() {
		return real(in)
	}
	whole := output{succeeded: true}
	for _, s := range in.then {
		part, err := real(input{then: []step{s}})
		if err != nil {
			return whole, err
		}
		whole.results = append(whole.results, part.results...)
		time.Sleep(2 * maxThinkTime)
	}
	return whole, nil
}

func TestPlantedBugsAreRejected(t *testing.T) {
	_, clients := start(t, 1)
	noBug := func(real func(input) (output, error), in input) (output, error) { return real(in) }
	want := map[*history]porcupine.CheckResult{}
	var histories []*history
	for name, planted := range map[string]bug{"none": noBug, "stale read": staleRead(), "doubled add": doubledAdd, "torn transaction": tornTransaction} {
		h := newHistory(t, name)
		h.execute = func(_ context.Context, kv *rushkv.Client, in input) (output, error) {
			ctx, cancel := context.WithTimeout(context.Background(), patience)
			defer cancel()
			return planted(func(in input) (output, error) { return h.call(ctx, kv, in) }, in)
		}
		if want[h] = porcupine.Illegal; name == "none" {
			want[h] = porcupine.Ok
		}
		histories = append(histories, h)
	}
	during(t, histories, clients, func() error {
		awaitOperations(t, histories, 200)
		return nil
	})
	for _, h := range histories {
		if result := porcupine.CheckOperationsTimeout(model, h.operations, checkTimeout); result != want[h] {
			t.Errorf("with the bug %q, the result is %s", h.name, result)
		}
	}
}
