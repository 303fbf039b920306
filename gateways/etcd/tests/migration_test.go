package tests

import (
	"encoding/json"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

// loadFirstLayout replaces the namespace with one that the gateway of baa6e215 has written, as if that had been in this cluster.
func (s *site) loadFirstLayout() {
	s.replaceWith(nil)
	for line := range strings.Lines(string(rig.Must(os.ReadFile("testdata/layout1.jsonl")))) {
		var record struct{ Key, Value string }
		require.NoError(s.t, json.Unmarshal([]byte(line), &record))
		key := strings.Replace(record.Key, layout.Prefix("fx"), prefix, 1)
		if key == prefix+layout.HeadKey {
			head := rig.Must(layout.DecodeHead([]byte(record.Value)))
			head.ClusterID, head.Version = rig.Must(s.native.ClusterID(s.ctx)), 1
			record.Value = string(head.Encode())
		}
		rig.Must(s.native.Put(s.ctx, key, record.Value))
	}
}

func TestANamespaceMigratesWholeOnceNoEarlierGatewayServes(t *testing.T) {
	t.Parallel()
	s := start(t)
	s.gateway.Kill()
	s.loadFirstLayout()
	earlier := prefix + layout.MemberKey(1)
	rig.Must(s.native.Put(s.ctx, earlier, `{"id": 1, "name": "earlier", "urls": ["http://127.0.0.1:1"]}`, rushkv.WithTTL(time.Hour)))
	s.gateway.Restart()

	s.fill(600)
	require.EqualValues(t, 600, rig.Must(s.etcd.Delete(s.ctx, "many/", clientv3.WithPrefix())).Deleted)
	require.Equal(t, 1, s.head().Layout)
	require.EqualValues(t, 6+2*600, rig.Must(s.native.Count(s.ctx, rushkv.Prefix(prefix+layout.Log))).Keys)

	rig.Must(s.native.Delete(s.ctx, earlier))
	rig.Await(t, "the namespace migrates", func() bool { return s.head().Layout == layout.Current })
	for revision, want := range map[int64]string{4: "first", 5: "second", 0: "third"} {
		require.Equal(t, want, string(rig.Must(s.etcd.Get(s.ctx, "k", clientv3.WithRev(revision))).Kvs[0].Value))
	}
	require.ErrorIs(t, errOf(s.etcd.Get(s.ctx, "k", clientv3.WithRev(3))), rpctypes.ErrCompacted)
	require.Len(t, next(t, s.etcd.Watch(s.ctx, "deleted", clientv3.WithRev(4))).Events, 2)
	require.Equal(t, [][]byte{[]byte("leased")}, rig.Must(s.etcd.TimeToLive(s.ctx, 7, clientv3.WithAttachedKeys())).Keys)

	s.fill(600)
	rig.Must(s.etcd.Revoke(s.ctx, 7))
	rig.Must(s.etcd.Compact(s.ctx, rig.Must(s.etcd.Delete(s.ctx, "", clientv3.WithPrefix())).Header.Revision, clientv3.WithCompactPhysical()))
	require.Zero(t, s.head().UsedBytes())
	s.gateway.Kill()
	rig.Must(s.adopt())
}
