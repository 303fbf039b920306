package tests

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

func TestThreeGatewaysLoseNoUpdate(t *testing.T) {
	s := start(t)
	clients := []*clientv3.Client{s.etcd, rig.Gateway(t, s.node).Client(), rig.Gateway(t, s.node).Client()}
	const workers, additions = 6, 20
	var group sync.WaitGroup
	for worker := range workers {
		group.Go(func() {
			for range additions {
				rig.Must(concurrency.NewSTM(clients[worker%len(clients)], func(stm concurrency.STM) error {
					// A missing key counts as 0.
					count, _ := strconv.Atoi(stm.Get("count"))
					stm.Put("count", fmt.Sprint(count+1))
					return nil
				}, concurrency.WithAbortContext(s.ctx)))
			}
		})
	}
	group.Wait()
	response := rig.Must(s.etcd.Get(s.ctx, "count"))
	require.Equal(t, fmt.Sprint(workers*additions), string(response.Kvs[0].Value))
	require.EqualValues(t, 1+workers*additions, response.Header.Revision)
	require.Len(t, rig.Must(s.etcd.MemberList(s.ctx)).Members, len(clients))
}

// Each attempt of this transaction reads many keys, so that another gateway would always commit first.
func TestASlowWriteIsNotStarved(t *testing.T) {
	s := start(t)
	s.fill(3000)
	busy := rig.Gateway(t, s.node).Client()
	ctx, stop := context.WithCancel(s.ctx)
	var group sync.WaitGroup
	defer group.Wait()
	defer stop()
	for range 8 {
		group.Go(func() {
			for errOf(busy.Put(ctx, "busy", "")) == nil {
			}
		})
	}
	next(t, s.etcd.Watch(s.ctx, "busy"))

	allExist := clientv3.Compare(clientv3.Version("many/"), ">", 0).WithPrefix()
	for range 3 {
		require.True(t, rig.Must(s.etcd.Txn(s.ctx).If(allExist).Then(clientv3.OpPut("slow", "")).Commit()).Succeeded)
	}
	require.NoError(t, ctx.Err())
}

func TestAnotherGatewayFinishesADeletion(t *testing.T) {
	s := start(t)
	const count = 10_000
	// With a lease, the deletion takes many steps.
	s.fill(count, clientv3.WithLease(rig.Must(s.etcd.Grant(s.ctx, 6000)).ID))
	before := s.head().Revision
	// Its outcome is unknown.
	go s.etcd.Delete(s.ctx, "many/", clientv3.WithPrefix())
	rig.Await(t, "the deletion has begun", func() bool {
		head := s.head()
		return head.Deletion != nil || head.Revision > before
	})
	s.gateway.Kill()

	s.etcd = rig.Gateway(t, s.node).Client()
	require.Contains(t, []int64{0, count}, s.count())
	require.Len(t, next(t, s.etcd.Watch(s.ctx, "many/", clientv3.WithPrefix(), clientv3.WithRev(before+1))).Events, count)
	require.Zero(t, s.count())
	require.Equal(t, before+2, s.put("k", ""))
}

func TestAWatchResumesAfterAStop(t *testing.T) {
	s := start(t)
	watch := s.etcd.Watch(s.ctx, "k", clientv3.WithRev(s.put("k", "before")))
	next(t, watch)
	require.NoError(t, s.gateway.Stop())
	rig.Must(rig.Gateway(t, s.node).Client().Put(s.ctx, "k", "meanwhile"))
	s.gateway.Restart()
	require.Equal(t, "meanwhile", string(next(t, watch).Events[0].Kv.Value))
}

func TestTheWriterDropsALongTransactionWhoseCallerHasLeft(t *testing.T) {
	s := start(t)
	s.fill(3000)
	old := clientv3.WithRev(s.head().Revision)
	s.fill(3000)
	counts := slices.Repeat([]clientv3.Op{clientv3.OpGet("many/", clientv3.WithPrefix(), clientv3.WithCountOnly(), old)}, 60)
	ops := append(slices.Repeat([]clientv3.Op{clientv3.OpTxn(nil, counts, nil)}, 60), clientv3.OpPut("never", ""))

	// Each key has to be searched in its history. A million records have more than 50 MiB.
	before := s.receivedBytes()
	ctx, cancel := context.WithCancel(s.ctx)
	go s.etcd.Txn(ctx).Then(ops...).Commit()
	rig.Await(t, "the evaluation has begun", func() bool { return s.receivedBytes()-before > 1<<20 })
	cancel()
	s.put("k", "")
	require.Less(t, s.receivedBytes()-before, 40<<20)
}

// The gateway is paused while the other one changes the key, and removes the log that says so.
func TestAGatewayThatHasMissedChangesNeitherReadsNorWritesOldState(t *testing.T) {
	s := start(t)
	other := rig.Gateway(t, s.node).Client()
	for _, compacts := range []bool{false, true} {
		old := s.put("k", "old")
		s.gateway.Signal(syscall.SIGSTOP)
		rig.Must(other.Put(s.ctx, "k", "new"))
		if last := rig.Must(other.Put(s.ctx, "other", "")).Header.Revision; compacts {
			rig.Must(other.Compact(s.ctx, last, clientv3.WithCompactPhysical()))
		}
		var group sync.WaitGroup
		for value, holds := range map[string]bool{"old": false, "new": true} {
			group.Go(func() {
				txn := s.etcd.Txn(s.ctx).If(clientv3.Compare(clientv3.Value("k"), "=", value)).Then(clientv3.OpPut(value, ""))
				assert.Equal(t, holds, rig.Must(txn.Commit()).Succeeded)
			})
		}
		group.Go(func() { assert.Greater(t, rig.Must(s.etcd.Get(s.ctx, "k")).Kvs[0].ModRevision, old) })
		s.gateway.Signal(syscall.SIGCONT)
		group.Wait()
	}
}
