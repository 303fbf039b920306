package tests

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

func TestWrongArgumentsAreRejectedAndWriteNothing(t *testing.T) {
	_, kv := startAndConnect(t, 1)
	ctx, good := t.Context(), rushkv.OpPut("k", "")
	large := rushkv.OpPut("k", strings.Repeat("x", 1<<20))
	for want, err := range map[string]error{
		"the key is empty":                  errOf(kv.Put(ctx, "", "")),
		"the key is 4097 bytes":             errOf(kv.Get(ctx, strings.Repeat("k", 4097))),
		"the value is 5242880 bytes":        errOf(kv.Put(ctx, "k", strings.Repeat("x", 5<<20))),
		"the time to live is 10ns":          errOf(kv.Put(ctx, "k", "", rushkv.WithTTL(10))),
		`"" is not an ETag`:                 errOf(kv.Put(ctx, "k", "", rushkv.IfETag(""))),
		`"\xff" is not an ETag`:             errOf(kv.Txn(ctx).If(rushkv.HasETag("k", "\xff")).Then(good).Commit()),
		"IfExists conflicts":                errOf(kv.Put(ctx, "k", "", rushkv.IfAbsent(), rushkv.IfExists())),
		"conflicts with WithKeepTTL":        errOf(kv.Put(ctx, "k", "", rushkv.WithKeepTTL(), rushkv.WithTTL(time.Hour))),
		"an option of Put is nil":           errOf(kv.Put(ctx, "k", "", nil)),
		"a condition is the zero value":     errOf(kv.Txn(ctx).If(rushkv.Condition{}).Then(good).Commit()),
		"an operation is the zero value":    errOf(kv.Batch(ctx, good, rushkv.Op{})),
		"only takes writes":                 errOf(kv.Batch(ctx, good, rushkv.OpGet("k"))),
		"the batch has 4097 operations":     errOf(kv.Batch(ctx, slices.Repeat([]rushkv.Op{good}, 4097)...)),
		"the transaction is 5242885 bytes":  errOf(kv.Txn(ctx).Then(large, large, large, large, large).Commit()),
		"the transaction is empty":          errOf(kv.Txn(ctx).Commit()),
		"a range must contain a whole tag":  errOf(kv.Txn(ctx).Then(good, rushkv.OpScan(rushkv.Prefix("k"))).Commit()),
		"the end must be greater":           errOf(kv.Watch(ctx, rushkv.Range("b", "a"))),
		"the time to live is 0s":            errOf(kv.Lock(ctx, "k", rushkv.WithTTL(0))),
		"a token can't be sent without TLS": errOf(rushkv.New(rushkv.Config{URL: "db1", Token: "rushkv-token-" + strings.Repeat("0", 64)})),
		"the key is 4098 bytes": kv.Transact(ctx, func(tx *rushkv.Tx) error {
			tx.Put("k", "")
			tx.Get(strings.Repeat("k", 4098))
			return nil
		}),
	} {
		if !errors.Is(err, rushkv.ErrInvalidArgument) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
	wantError(t, errOf(kv.Get(ctx, "k")), rushkv.ErrNotFound)
}

func TestWrongOptionsDoNotCompile(t *testing.T) {
	for _, wrong := range []struct{ constructor, call any }{
		{rushkv.WithStale, rushkv.OpPut},
		{rushkv.WithStale, rushkv.OpScan},
		{rushkv.WithTTL, rushkv.OpDelete},
		{rushkv.WithKeepTTL, rushkv.OpAdd},
		{rushkv.IfAbsent, rushkv.OpTouch},
		{rushkv.IfAbsent, (*rushkv.Client).Get},
		{rushkv.WithLimit, (*rushkv.Client).Watch},
		{rushkv.WithValue, (*rushkv.Client).Register},
	} {
		option, call := reflect.TypeOf(wrong.constructor).Out(0), reflect.TypeOf(wrong.call)
		if option.AssignableTo(call.In(call.NumIn() - 1).Elem()) {
			t.Errorf("%v takes a %v", call, option)
		}
	}
}

func keysOf(t *testing.T, kv *rushkv.Client, keys rushkv.Keys, opts ...rushkv.ScanOption) (found []string) {
	t.Helper()
	for record, err := range kv.Scan(t.Context(), keys, opts...) {
		wantError(t, err, nil)
		found = append(found, record.Key)
	}
	return found
}

func TestRangesCanContainAnyBytes(t *testing.T) {
	cluster := startCluster(t, 1)
	kv := connect(t, cluster.Nodes[0].Socket, patience)
	all := []string{"a", "a\x00", "a\x7f\xff", "a\x80", "b", "\xff", "\xff\xff"}
	for _, key := range all {
		must(kv.Put(t.Context(), key, key))
	}
	for keys, want := range map[rushkv.Keys][]string{
		{}:                         all,
		rushkv.Key("a"):            all[:1],
		rushkv.Prefix("a\x7f"):     all[2:3],
		rushkv.Prefix("\xff"):      all[5:],
		rushkv.Prefix("c"):         nil,
		rushkv.Range("a\x00", "b"): all[1:4],
	} {
		if got := keysOf(t, kv, keys); !slices.Equal(got, want) {
			t.Errorf("%q has %q, want %q", keys, got, want)
		}
	}
}

func TestLargeResultsArriveWholeAlsoAfterAKill(t *testing.T) {
	cluster, kv := startAndConnect(t, 3)
	var keys []string
	for number := range 100 {
		keys = append(keys, fmt.Sprintf("%03d", number))
		must(kv.Put(t.Context(), keys[number], strings.Repeat(keys[number], 50_000)))
	}
	for at, record := range must(kv.GetMany(t.Context(), keys...)) {
		if !strings.HasPrefix(string(record.Value), keys[at]) {
			t.Fatalf("%s has a wrong value", keys[at])
		}
	}

	// The client only knows the node that fails.
	var found []string
	for record, err := range connect(t, cluster.Nodes[0].Address, patience).Scan(t.Context(), rushkv.Keys{}, rushkv.WithLimit(90)) {
		wantError(t, err, nil)
		if found = append(found, record.Key); len(found) == 30 {
			time.Sleep(2 * time.Second)
			cluster.Nodes[0].Kill()
		}
	}
	if !slices.Equal(found, keys[:90]) {
		t.Errorf("the scan has returned %v", found)
	}
}

func TestWritesToOneTagStayInOrderInABatch(t *testing.T) {
	_, kv := startAndConnect(t, 3)
	var ops []rushkv.Op
	for number := range 400 {
		ops = append(ops, rushkv.OpAdd(strconv.Itoa(number%20), 1))
	}
	for round := range 3 {
		for at, result := range must(kv.Batch(t.Context(), ops...)) {
			if want := int64(20*round + at/20 + 1); result.Sum != want {
				t.Fatalf("round %d: addition %d has the sum %d, want %d", round, at, result.Sum, want)
			}
		}
	}
}

func TestEachJobOfAQueueIsTakenOnce(t *testing.T) {
	_, kv := startAndConnect(t, 1)
	for number := range 40 {
		must(kv.Put(t.Context(), fmt.Sprint("{jobs}/", number), ""))
	}
	take := func(tx *rushkv.Tx) error {
		jobs, err := tx.Scan(rushkv.Prefix("{jobs}/"), 1)
		for _, job := range jobs {
			tx.Delete(job.Key)
			tx.Add("taken", 1)
		}
		return err
	}
	var workers sync.WaitGroup
	for range 8 {
		workers.Go(func() {
			for range 6 {
				if err := kv.Transact(t.Context(), take); err != nil {
					t.Error(err)
				}
			}
		})
	}
	workers.Wait()
	if taken := must(kv.Add(t.Context(), "taken", 0)); taken != 40 || keysOf(t, kv, rushkv.Prefix("{jobs}/")) != nil {
		t.Errorf("%d jobs were taken", taken)
	}
}

func TestAnEndedContextShowsWhetherTheWriteWasSent(t *testing.T) {
	cluster, kv := startAndConnect(t, 1)
	must(kv.Put(t.Context(), "k", "old"))
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	wantError(t, errOf(kv.Put(cancelled, "k", "never")), context.Canceled)

	// After the first timeout, a client opens a new connection, on which it can send nothing.
	other := connect(t, cluster.URL(), patience)
	must(other.Put(t.Context(), "k", "old"))
	wantError(t, cluster.Nodes[0].Pause(), nil)
	wantError(t, errOf(kv.Put(within(t, time.Second), "k", "maybe")), rushkv.ErrOutcomeUnknown, context.DeadlineExceeded)
	wantError(t, errOf(other.Batch(within(t, time.Second), rushkv.OpPut("k", "maybe"))), rushkv.ErrBatchFailed, rushkv.ErrOutcomeUnknown)
}

func TestTheLongestKeyCanBeScanned(t *testing.T) {
	_, kv := startAndConnect(t, 1)
	key := strings.Repeat("k", 4096)
	must(kv.Batch(t.Context(), rushkv.OpPut(key, ""), rushkv.OpPut(key[1:]+"l", "")))
	if found := keysOf(t, kv, rushkv.Key(key)); !slices.Equal(found, []string{key}) {
		t.Errorf("the scan has returned %d keys", len(found))
	}
}

func TestNoOutputContainsAToken(t *testing.T) {
	digits := strings.Repeat("c0ffee12", 8)
	token := "rushkv-token-" + digits
	for _, config := range []rushkv.Config{{URL: digits}, {URL: "db1", CAFile: token}, {URL: "rushkv://" + token + "@", Token: token}} {
		output := fmt.Sprintf("%v %+v %#v %v", config, &config, config, errOf(rushkv.New(config)))
		if strings.Contains(output, digits[:8]) {
			t.Error(output)
		}
	}
}
