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

func TestAnyGatewayRevokesALeaseThatRunsOut(t *testing.T) {
	s := start(t)
	other := rig.Gateway(t, s.node).Client()
	lease := rig.Must(s.etcd.Grant(s.ctx, 600)).ID
	revision := s.put("k", "", clientv3.WithLease(lease))
	s.gateway.Kill()

	// With a short lease, a busy machine could miss the put.
	rig.Must(s.native.Touch(s.ctx, prefix+layout.TimerKey(int64(lease)), time.Millisecond))
	event := next(t, other.Watch(s.ctx, "k", clientv3.WithRev(revision+1))).Events[0]
	require.Equal(t, mvccpb.Event_DELETE, event.Type)
	require.ErrorIs(t, errOf(other.KeepAliveOnce(s.ctx, lease)), rpctypes.ErrLeaseNotFound)
}

func TestALeaseRunsOutAfterItsTimeAlsoWithoutGateways(t *testing.T) {
	s := start(t)
	started := time.Now()
	lease := rig.Must(s.etcd.Grant(s.ctx, 2)).ID
	s.gateway.Kill()
	rig.Await(t, "the timer expires", func() bool { return errOf(s.native.Get(s.ctx, prefix+layout.TimerKey(int64(lease)))) != nil })
	require.GreaterOrEqual(t, time.Since(started), 2*time.Second)

	s.gateway.Restart()
	rig.Await(t, "the lease is revoked", func() bool { return len(rig.Must(s.etcd.Leases(s.ctx)).Leases) == 0 })
}

func TestARenewalRestartsTheTimer(t *testing.T) {
	s := start(t)
	lease := rig.Must(s.etcd.Grant(s.ctx, 6000)).ID
	rig.Must(s.native.Touch(s.ctx, prefix+layout.TimerKey(int64(lease)), 600*time.Second))
	require.LessOrEqual(t, rig.Must(s.etcd.TimeToLive(s.ctx, lease)).TTL, int64(600))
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
