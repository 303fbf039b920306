package tests

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

func (s *site) has(record string) bool {
	return errOf(s.native.Get(s.ctx, prefix+record)) == nil
}

func (s *site) awaitService() {
	rig.Await(s.t, "the timers count", func() bool { return s.has(layout.ServiceKey) })
}

func TestAnyGatewayRevokesALeaseThatRunsOut(t *testing.T) {
	s := start(t)
	other := rig.Gateway(t, s.node).Client()
	lease := rig.Must(s.etcd.Grant(s.ctx, 600)).ID
	revision := s.put("k", "", clientv3.WithLease(lease))
	s.awaitService()
	s.gateway.Kill()

	// With a short lease, a busy machine could miss the put.
	watch := other.Watch(s.ctx, "k", clientv3.WithRev(revision+1))
	// A pause of the machine counts as an outage, and restarts the timer.
	rig.Await(t, "the lease is revoked", func() bool {
		rig.Must(s.native.Touch(s.ctx, prefix+layout.TimerKey(int64(lease)), time.Millisecond))
		return len(rig.Must(other.Leases(s.ctx)).Leases) == 0
	})
	event := next(t, watch).Events[0]
	require.Equal(t, mvccpb.Event_DELETE, event.Type)
	require.ErrorIs(t, errOf(other.KeepAliveOnce(s.ctx, lease)), rpctypes.ErrLeaseNotFound)
}

func TestAnOutageEndsNoLease(t *testing.T) {
	s := start(t)
	renewed, abandoned := rig.Must(s.etcd.Grant(s.ctx, 6000)).ID, rig.Must(s.etcd.Grant(s.ctx, 6000)).ID
	s.put("k", "", clientv3.WithLease(renewed))
	s.awaitService()
	s.gateway.Kill()
	for _, lease := range []clientv3.LeaseID{renewed, abandoned} {
		rig.Must(s.native.Touch(s.ctx, prefix+layout.TimerKey(int64(lease)), time.Millisecond))
	}
	rig.Await(t, "the outage shows", func() bool { return !s.has(layout.ServiceKey) })

	s.gateway.Restart()
	require.EqualValues(t, 6000, rig.Must(s.etcd.KeepAliveOnce(s.ctx, renewed)).TTL)
	s.awaitService()
	require.Greater(t, rig.Must(s.etcd.TimeToLive(s.ctx, abandoned)).TTL, int64(5000))
	require.EqualValues(t, 1, s.count())
}

func TestALeaseEndsAfterItsTimeWhileGatewaysTakeTurns(t *testing.T) {
	s := start(t)
	gateways := []*rig.Server{s.gateway, rig.Gateway(t, s.node)}
	started := time.Now()
	lease := rig.Must(s.etcd.Grant(s.ctx, 4)).ID
	// If each start restarted the timers, this would never end.
	turn := 0
	rig.Await(t, "the lease is revoked", func() bool {
		turn++
		gateways[turn%2].Kill()
		gateways[turn%2].Restart()
		time.Sleep(time.Second)
		return !s.has(layout.LeaseKey(int64(lease)))
	})
	require.GreaterOrEqual(t, time.Since(started), 4*time.Second)
}

func TestARenewalRestartsTheTimer(t *testing.T) {
	s := start(t)
	lease := rig.Must(s.etcd.Grant(s.ctx, 6000)).ID
	s.awaitService()
	rig.Await(t, "the timer is short", func() bool {
		rig.Must(s.native.Touch(s.ctx, prefix+layout.TimerKey(int64(lease)), 600*time.Second))
		return rig.Must(s.etcd.TimeToLive(s.ctx, lease)).TTL <= 600
	})
	rig.Must(s.etcd.KeepAliveOnce(s.ctx, lease))
	require.Greater(t, rig.Must(s.etcd.TimeToLive(s.ctx, lease)).TTL, int64(5000))
}

func TestALockPassesToAWaiterAtAnotherGateway(t *testing.T) {
	s := start(t)
	lock := func(client *clientv3.Client, lease clientv3.LeaseID) (*v3lockpb.LockResponse, error) {
		return v3lockpb.NewLockClient(client.ActiveConnection()).Lock(s.ctx, &v3lockpb.LockRequest{Name: []byte("job"), Lease: int64(lease)})
	}
	first := rig.Must(s.etcd.Grant(s.ctx, 600)).ID
	second := rig.Must(s.etcd.Grant(s.ctx, 600)).ID
	rig.Must(lock(s.etcd, first))

	other := rig.Gateway(t, s.node).Client()
	acquired := make(chan *v3lockpb.LockResponse, 1)
	go func() { acquired <- rig.Must(lock(other, second)) }()
	rig.Await(t, "the second one waits", func() bool { return s.count() == 2 })
	released := rig.Must(s.etcd.Revoke(s.ctx, first)).Header.Revision
	require.GreaterOrEqual(t, (<-acquired).Header.Revision, released)
}

func TestAStopEndsACallThatWaitsForALock(t *testing.T) {
	s := start(t)
	locks := v3lockpb.NewLockClient(s.etcd.ActiveConnection())
	lock := func() error {
		return errOf(locks.Lock(s.ctx, &v3lockpb.LockRequest{Name: []byte("job"), Lease: int64(rig.Must(s.etcd.Grant(s.ctx, 600)).ID)}))
	}
	require.NoError(t, lock())
	ended := make(chan error, 1)
	go func() { ended <- lock() }()
	rig.Await(t, "the second one waits", func() bool { return s.count() == 2 })
	require.NoError(t, s.gateway.Stop())
	require.ErrorIs(t, <-ended, rpctypes.ErrGRPCStopped)
}

func TestAnObserverFollowsAnElection(t *testing.T) {
	s := start(t)
	name := []byte("primary")
	lease := int64(rig.Must(s.etcd.Grant(s.ctx, 600)).ID)
	election := v3electionpb.NewElectionClient(s.etcd.ActiveConnection())
	observer := rig.Must(election.Observe(s.ctx, &v3electionpb.LeaderRequest{Name: name}))

	leader := rig.Must(election.Campaign(s.ctx, &v3electionpb.CampaignRequest{Name: name, Lease: lease, Value: []byte("one")})).Leader
	require.Equal(t, "one", string(rig.Must(observer.Recv()).Kv.Value))
	rig.Must(election.Proclaim(s.ctx, &v3electionpb.ProclaimRequest{Leader: leader, Value: []byte("two")}))
	require.Equal(t, "two", string(rig.Must(observer.Recv()).Kv.Value))
}
