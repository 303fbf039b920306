package tests

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

func TestTheLargestValueWorks(t *testing.T) {
	s := start(t)
	key := strings.Repeat("k", 2000)
	value := strings.Repeat("0123456789ab", 128<<10)
	first := s.put(key, value)
	s.put(key, value[1:])

	// This one has nothing in its cache.
	other := rig.Gateway(t, s.node).Client()
	require.True(t, string(rig.Must(other.Get(s.ctx, key, clientv3.WithRev(first))).Kvs[0].Value) == value)
	event := next(t, other.Watch(s.ctx, key, clientv3.WithRev(first+1), clientv3.WithPrevKV())).Events[0]
	require.True(t, string(event.Kv.Value) == value[1:] && string(event.PrevKv.Value) == value)
}

// Together, these values exceed what one transaction of RushKV can read or delete.
func TestManyLargeValuesAreSearchedAndSwept(t *testing.T) {
	s := start(t)
	const count = 32
	var revision int64
	for number := range count {
		revision = s.put(fmt.Sprint("k", number), strings.Repeat("v", 1<<20))
	}
	deleted := rig.Must(s.etcd.Delete(s.ctx, "k", clientv3.WithPrefix())).Header.Revision
	require.Len(t, rig.Must(s.etcd.Get(s.ctx, "k", clientv3.WithPrefix(), clientv3.WithRev(revision))).Kvs, count)
	rig.Must(s.etcd.Compact(s.ctx, deleted, clientv3.WithCompactPhysical()))
	require.Less(t, s.head().Bytes, int64(100_000))
}

func TestARequestBeyondALimitHasNoEffect(t *testing.T) {
	s := start(t)
	s.fill(1100, clientv3.WithLease(rig.Must(s.etcd.Grant(s.ctx, 600)).ID))
	before := s.head()

	require.ErrorIs(t, errOf(s.etcd.Put(s.ctx, "k", strings.Repeat("v", 1600<<10))), rpctypes.ErrRequestTooLarge)
	require.ErrorContains(t, errOf(s.etcd.Put(s.ctx, strings.Repeat("k", 2001), "")), "the key is 2001 bytes; the limit is 2000")
	tooMany := s.etcd.Txn(s.ctx).Then(clientv3.OpPut("k", ""), clientv3.OpDelete("many/", clientv3.WithPrefix()))
	require.ErrorContains(t, errOf(tooMany.Commit()), "outside of a transaction")
	require.ErrorContains(t, errOf(s.etcd.MemberRemove(s.ctx, 1)), "MemberRemove is not supported")
	require.ErrorContains(t, errOf(s.etcd.AuthEnable(s.ctx)), "AuthEnable is not supported")
	require.Equal(t, before.Revision, s.head().Revision)
	require.Equal(t, before.Bytes, s.head().Bytes)
}

func TestAFullNamespaceCanFreeItsSpace(t *testing.T) {
	s := start(t, "--quota-backend-bytes=100000")
	lease := rig.Must(s.etcd.Grant(s.ctx, 600)).ID
	s.put("leased", "", clientv3.WithLease(lease))
	s.put("large", strings.Repeat("v", 100_000))

	require.ErrorIs(t, errOf(s.etcd.Put(s.ctx, "k", "")), rpctypes.ErrNoSpace)
	require.ErrorIs(t, errOf(s.etcd.Txn(s.ctx).Then(clientv3.OpPut("k", "")).Commit()), rpctypes.ErrNoSpace)
	require.ErrorIs(t, errOf(s.etcd.Grant(s.ctx, 600)), rpctypes.ErrNoSpace)
	require.Len(t, rig.Must(s.etcd.AlarmList(s.ctx)).Alarms, 1)
	code, _ := s.request("GET", "/health", "")
	require.Equal(t, http.StatusServiceUnavailable, code)

	rig.Must(s.etcd.KeepAliveOnce(s.ctx, lease))
	rig.Must(s.etcd.Txn(s.ctx).Then(clientv3.OpDelete("large")).Commit())
	rig.Must(s.etcd.Compact(s.ctx, rig.Must(s.etcd.Revoke(s.ctx, lease)).Header.Revision))
	rig.Await(t, "the alarm ends", func() bool { return len(rig.Must(s.etcd.AlarmList(s.ctx)).Alarms) == 0 })
	s.put("k", "")
}

// The deletion is the last revision, so the compaction can't pass it. With small values, its records are as large as those of the keys.
func TestCompactingAtTheNewestRevisionFreesAllDeletedKeys(t *testing.T) {
	s := start(t, "--quota-backend-bytes=10000")
	s.fill(125)
	require.ErrorIs(t, errOf(s.etcd.Put(s.ctx, "k", "")), rpctypes.ErrNoSpace)
	deleted := rig.Must(s.etcd.Delete(s.ctx, "many/", clientv3.WithPrefix())).Header.Revision
	rig.Must(s.etcd.Compact(s.ctx, deleted, clientv3.WithCompactPhysical()))
	require.Zero(t, s.head().UsedBytes())
	watch := s.etcd.Watch(s.ctx, "many/", clientv3.WithPrefix(), clientv3.WithRev(deleted), clientv3.WithPrevKV())
	require.Len(t, next(t, watch).Events, 125)
	s.put("k", "")
}

func TestAutomaticCompactionFreesOldRevisions(t *testing.T) {
	s := start(t, "--auto-compaction-retention=1s")
	s.put("k", strings.Repeat("v", 100_000))
	s.put("k", "second")
	s.put("k", "third")
	rig.Await(t, "the first value is freed", func() bool { return s.head().Bytes < 1000 })
	require.Equal(t, "third", string(rig.Must(s.etcd.Get(s.ctx, "k")).Kvs[0].Value))
}

func TestATransactionDeletesThousandsOfKeys(t *testing.T) {
	s := start(t)
	s.fill(5000)
	before := s.head().Revision
	deleted := rig.Must(s.etcd.Txn(s.ctx).Then(clientv3.OpPut("k", ""), clientv3.OpDelete("many/", clientv3.WithPrefix())).Commit())
	require.EqualValues(t, 5000, deleted.Responses[1].GetResponseDeleteRange().Deleted)
	s.put("many/000007", "again")

	// The gateway loads its index from the packs, and an adoption checks their size.
	s.gateway.Kill()
	s.gateway.Restart()
	require.EqualValues(t, 2, s.count())
	require.Empty(t, rig.Must(s.etcd.Get(s.ctx, "many/000007", clientv3.WithRev(before+1))).Kvs)
	require.Len(t, next(t, s.etcd.Watch(s.ctx, "", clientv3.WithPrefix(), clientv3.WithRev(before+1))).Events, 5001)
	s.gateway.Kill()
	rig.Must(s.adopt())
}

func TestLargePutsInJSONWaitForEachOther(t *testing.T) {
	s := start(t)
	body := fmt.Sprintf(`{"key": "aw==", "value": "%s"}`, strings.Repeat("dnZ2", 333_333))
	codes := make(chan int, 16)
	for range cap(codes) {
		go func() {
			code, _ := s.request("POST", "/v3/kv/put", body)
			codes <- code
		}()
	}
	for range cap(codes) {
		require.Equal(t, http.StatusOK, <-codes)
	}
}
