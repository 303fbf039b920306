package tests

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

func TestAddressesOfTwoClustersAreRejected(t *testing.T) {
	one, other := startCluster(t, 1), startCluster(t, 1)
	// On a busy machine, the second node can miss the discovery of a client.
	await(t, "a client sees both clusters", func() bool {
		err := errOf(connect(t, one.URL()+","+other.URL(), patience).Get(t.Context(), "k"))
		return errors.Is(err, rushkv.ErrInvalidArgument) && strings.Contains(err.Error(), "different clusters")
	})
}

func TestAClientDoesNotMoveToAnEmptyCluster(t *testing.T) {
	cluster, kv := startAndConnect(t, 1)
	must(kv.Put(t.Context(), "old", ""))
	node := cluster.Nodes[0]
	node.Kill()
	wantError(t, errors.Join(node.Wipe(), node.Start(), node.AwaitReady()), nil)

	ctx, cancel := context.WithTimeout(t.Context(), 4*time.Second)
	defer cancel()
	if _, err := kv.Get(ctx, "old"); err == nil || errors.Is(err, rushkv.ErrNotFound) {
		t.Errorf("the empty cluster has answered: %v", err)
	}
}

func TestAClientMovesToTheClusterThatWasRecoveredFromItsOwn(t *testing.T) {
	cluster, kv := startAndConnect(t, 1)
	must(kv.Put(t.Context(), "old", ""))
	watcher := must(kv.Watch(t.Context(), rushkv.Keys{}))
	must(watcher.Next(t.Context()))
	live := must(kv.LiveMap(t.Context(), rushkv.Keys{}))

	node := cluster.Nodes[0]
	node.Kill()
	await(t, "the map is stale", func() bool { return errors.Is(live.Err(), rushkv.ErrUnavailable) })
	if _, ok := live.Get("old"); !ok {
		t.Error("the map has lost its records in an outage")
	}
	wantError(t, errors.Join(node.Recover(), node.Start(), node.AwaitReady()), nil)

	wantError(t, errOf(watcher.Next(t.Context())), rushkv.ErrWatchReset)
	if event := must(watcher.Next(t.Context())); event.Key != "old" {
		t.Errorf("got %+v", event)
	}
	must(kv.Delete(t.Context(), "old"))
	must(kv.Put(t.Context(), "new", ""))
	await(t, "the map has only the new record", func() bool {
		records := live.Snapshot()
		return live.Err() == nil && len(records) == 1 && records["new"].Version == 1
	})
}

func TestStaleReadsNeedNoMajority(t *testing.T) {
	cluster, kv := startAndConnect(t, 3)
	must(kv.Put(t.Context(), "k", ""))
	last := connect(t, cluster.Nodes[2].Socket, patience)
	await(t, "the last node has the key", func() bool { return errOf(last.Get(t.Context(), "k", rushkv.WithStale())) == nil })
	cluster.Nodes[0].Kill()
	cluster.Nodes[1].Kill()

	must(kv.Get(t.Context(), "k", rushkv.WithStale()))
	if found := keysOf(t, kv, rushkv.Keys{}, rushkv.WithStale()); len(found) != 1 {
		t.Errorf("the stale scan has returned %v", found)
	}
	await(t, "a linearizable scan fails", func() bool {
		for _, err := range connect(t, cluster.URL(), time.Second).Scan(t.Context(), rushkv.Keys{}) {
			return errors.Is(err, rushkv.ErrUnavailable)
		}
		t.Fatal("the scan looks complete")
		return false
	})
}

func TestAPinnedCallDoesNotReachTheNextCluster(t *testing.T) {
	cluster, kv := startAndConnect(t, 1)
	first := must(kv.ClusterID(t.Context()))
	pinned := rushkv.WithClusterID(t.Context(), first)
	must(kv.Put(pinned, "old", ""))
	watcher := must(kv.Watch(pinned, rushkv.Keys{}, rushkv.WithChangesOnly()))
	deletion := must(kv.BeginDeletion(pinned, rushkv.Key("old")))

	node := cluster.Nodes[0]
	node.Kill()
	wantError(t, errors.Join(node.Recover(), node.Start(), node.AwaitReady()), nil)

	wantError(t, errOf(kv.Get(pinned, "old")), rushkv.ErrClusterChanged)
	wantError(t, errOf(kv.Put(pinned, "new", "")), rushkv.ErrClusterChanged)
	wantError(t, errOf(kv.GetMany(pinned, "old")), rushkv.ErrClusterChanged)
	wantError(t, errOf(kv.Count(pinned, rushkv.Keys{})), rushkv.ErrClusterChanged)
	wantError(t, deletion.Step(pinned), rushkv.ErrClusterChanged)
	// The token names its cluster, too.
	wantError(t, kv.ResumeDeletion(rushkv.Key("old"), deletion.Token()).Step(t.Context()), rushkv.ErrInvalidArgument)
	wantError(t, errOf(watcher.Next(t.Context())), rushkv.ErrClusterChanged)
	for _, err := range kv.Scan(pinned, rushkv.Keys{}) {
		wantError(t, err, rushkv.ErrClusterChanged)
	}

	second := must(kv.ClusterID(t.Context()))
	if second == first {
		t.Fatalf("the new cluster has the old id %s", first)
	}
	wantError(t, errOf(kv.Get(rushkv.WithClusterID(t.Context(), second), "new")), rushkv.ErrNotFound)
}
