package robustness

import (
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

// commits follows the records of a namespace, past the gateways. The checker needs the order of all writes, including those whose
// outcome no client knows. From etcd, it reads that in the write-ahead log.
type commits struct {
	t *testing.T

	mu  sync.Mutex
	err error
	// revision is that of the last head.
	revision int64
	changes  map[int64][]layout.Change
	values   map[string]string
	// compactions contains those that were committed after each revision.
	compactions map[int64][]int64
	compacted   int64
}

func record(t *testing.T, url, namespace string) *commits {
	native := rig.Must(rushkv.New(rushkv.Config{URL: url, Timeout: rig.Patience}))
	t.Cleanup(func() { native.Close() })
	prefix := layout.Prefix(namespace)
	watcher := rig.Must(native.Watch(t.Context(), rushkv.Prefix(prefix), rushkv.WithChangesOnly()))

	c := &commits{t: t, revision: 1, changes: map[int64][]layout.Change{}, values: map[string]string{}, compactions: map[int64][]int64{}}
	go func() {
		for event, err := range watcher.Events() {
			c.mu.Lock()
			c.err = errors.Join(c.err, err)
			if event.Kind == rushkv.EventPut {
				c.add(strings.TrimPrefix(event.Key, prefix), event.Value)
			}
			c.mu.Unlock()
		}
	}()
	return c
}

func (c *commits) add(key string, value []byte) {
	switch key[:1] {
	case layout.HeadKey:
		head := rig.Must(layout.DecodeHead(value))
		if head.Compacted > c.compacted {
			c.compacted = head.Compacted
			c.compactions[c.revision] = append(c.compactions[c.revision], head.Compacted)
		}
		c.revision = head.Revision
	case layout.Log:
		c.addChanges(rig.Must(layout.DecodeRun(value)))
	case layout.Packs:
		c.addChanges(rig.Must(layout.DecodePack(value)))
	case layout.Values:
		c.values[key] = string(value)
	}
}

func (c *commits) addChanges(changes []layout.Change) {
	for _, change := range changes {
		c.changes[change.Revision] = append(c.changes[change.Revision], change)
	}
}

// requests returns the writes of the clients that have made each revision, in order.
func (c *commits) requests(reports []report.ClientReport, last int64) []model.EtcdRequest {
	rig.Await(c.t, "all commits are recorded", func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.err != nil || len(c.changes[last]) > 0
	})
	c.mu.Lock()
	defer c.mu.Unlock()
	if errors.Is(c.err, rushkv.ErrWatchReset) {
		c.t.Skip("the record of the commits has a gap")
	}
	require.NoError(c.t, c.err)

	var persisted, unknown []model.EtcdRequest
	certain := map[int64]model.EtcdRequest{}
	possible := map[int64][]model.EtcdRequest{}
	for _, client := range reports {
		for _, op := range client.KeyValue {
			request := op.Input.(model.EtcdRequest)
			switch response := op.Output.(model.MaybeEtcdResponse); {
			case request.IsRead() || request.Type == model.Compact:
			case response.Error != "":
				unknown = append(unknown, request)
			case request.Type == model.LeaseGrant:
				// A grant has no revision, and its id is unique.
				persisted = append(persisted, request)
			case request.Type == model.LeaseRevoke:
				possible[response.Revision] = append(possible[response.Revision], request)
			case hasChanged(request.Txn, response.Txn):
				certain[response.Revision] = request
			}
		}
	}

	for revision := int64(2); revision <= last; revision++ {
		for _, compacted := range c.compactions[revision-1] {
			persisted = append(persisted, model.EtcdRequest{Type: model.Compact, Compact: &model.CompactRequest{Revision: compacted}})
		}
		request, isCertain := certain[revision]
		if !isCertain {
			request = c.identify(revision, persisted, slices.Concat(possible[revision], unknown))
		}
		persisted = append(persisted, request)
	}
	return persisted
}

func hasChanged(request *model.TxnRequest, response *model.TxnResponse) bool {
	ops := request.OperationsOnSuccess
	if response.Failure {
		ops = request.OperationsOnFailure
	}
	return slices.ContainsFunc(ops, func(op model.EtcdOperation) bool { return op.Type == model.PutOperation }) ||
		slices.ContainsFunc(response.Results, func(result model.EtcdOperationResult) bool { return result.Deleted > 0 })
}

// effect is what a request has done to one key. The value is zero after a deletion.
type effect struct {
	key   string
	value model.ValueOrHash
}

// identify returns the candidate that has the recorded effects in etcd's model.
func (c *commits) identify(revision int64, before, candidates []model.EtcdRequest) model.EtcdRequest {
	recorded := map[effect]bool{}
	for _, change := range c.changes[revision] {
		recorded[effect{change.Key, model.ToValueOrHash(c.values[layout.Parts(change.Key, change.Entry)[0].Key])}] = true
	}
	for _, candidate := range candidates {
		if candidate.Type == model.LeaseGrant || !mayHave(candidate, recorded) {
			continue
		}
		events := model.NewReplay(append(slices.Clip(before), candidate)).Events
		events = slices.DeleteFunc(events, func(event model.PersistedEvent) bool { return event.Revision != revision })
		isUnrecorded := func(event model.PersistedEvent) bool { return !recorded[effect{event.Key, event.Value}] }
		if len(events) == len(recorded) && !slices.ContainsFunc(events, isUnrecorded) {
			return candidate
		}
	}
	c.t.Fatalf("no request explains the revision %d, which has these changes: %+v", revision, c.changes[revision])
	return model.EtcdRequest{}
}

// mayHave saves most replays, each of which starts at the first revision.
func mayHave(request model.EtcdRequest, recorded map[effect]bool) bool {
	return request.Txn == nil || slices.ContainsFunc(request.Txn.AllOperations(), func(op model.EtcdOperation) bool {
		return recorded[effect{op.Put.Key, op.Put.Value}] || recorded[effect{key: op.Delete.Key}]
	})
}
