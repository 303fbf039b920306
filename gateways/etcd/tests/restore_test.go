package tests

import (
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

// These tests write the records as a restore of a prefix does. The system tests restore real backups, also into a new cluster.

func (s *site) save() (records []rushkv.Record) {
	for record, err := range s.native.Scan(s.ctx, rushkv.Prefix(prefix)) {
		require.NoError(s.t, err)
		records = append(records, record)
	}
	return records
}

func (s *site) replaceWith(records []rushkv.Record) {
	for _, record := range s.save() {
		rig.Must(s.native.Delete(s.ctx, record.Key))
	}
	for _, record := range records {
		rig.Must(s.native.Put(s.ctx, record.Key, string(record.Value)))
	}
}

func (s *site) adopt(flags ...string) (string, error) {
	output, err := exec.CommandContext(s.ctx, rig.Program(s.t, "RUSHKV_ETCD"), append(flags, "adopt", "--rushkv-url="+s.node)...).CombinedOutput()
	return string(output), err
}

func (s *site) awaitRefusal(text string) {
	rig.Await(s.t, "the gateway says: "+text, func() bool {
		_, body := s.request("GET", "/readyz", "")
		return strings.Contains(body, text)
	})
	require.ErrorContains(s.t, errOf(s.etcd.Put(s.ctx, "k", "refused")), text)
}

func TestARestoredPrefixIsOnlyServedWithNewRevisions(t *testing.T) {
	s := start(t)
	s.put("k", "saved")
	backup := s.save()
	lost := s.put("k", "lost")
	watch := s.etcd.Watch(s.ctx, "k", clientv3.WithRev(lost+1), clientv3.WithCreatedNotify())
	next(t, watch)

	require.NoError(t, s.gateway.Stop())
	s.replaceWith(backup)
	s.gateway.Restart()
	s.awaitRefusal("run rushkv-etcd adopt")

	rig.Must(s.adopt())
	ended := <-watch
	require.ErrorIs(t, ended.Err(), rpctypes.ErrCompacted)
	require.Equal(t, "saved", string(rig.Must(s.etcd.Get(s.ctx, "k")).Kvs[0].Value))
	require.Greater(t, s.put("k", "next"), lost)
	require.Less(t, s.head().Revision, int64(1e14))
}

func TestRevisionsDoNotFallBelowThoseOfAnEarlierKindOfJump(t *testing.T) {
	s := start(t)
	s.put("k", "saved")
	backup := s.save()
	require.Contains(t, rig.Must(s.adopt("--above-revision=1700000000000000")), "more than 14 digits")
	var seen int64
	rig.Await(t, "the gateway has jumped", func() bool {
		response, err := s.etcd.Put(s.ctx, "k", "lost")
		if err == nil {
			seen = response.Header.Revision
		}
		return seen > 1e15
	})

	s.gateway.Signal(syscall.SIGSTOP)
	s.replaceWith(backup)
	rig.Must(s.adopt())
	s.gateway.Signal(syscall.SIGCONT)
	rig.Await(t, "the gateway serves again", func() bool { return errOf(s.etcd.Get(s.ctx, "k")) == nil })
	require.Greater(t, s.put("k", "next"), seen)
}

func TestAnIncompleteRestoreIsNotServed(t *testing.T) {
	s := start(t)
	s.put("k", "saved")
	require.NoError(t, s.gateway.Stop())
	backup := s.save()
	require.Equal(t, prefix+layout.HeadKey, backup[0].Key)

	s.replaceWith(backup[1:])
	s.gateway.Restart()
	s.awaitRefusal("has records, but no head")

	s.gateway.Kill()
	s.replaceWith(backup[:len(backup)-1])
	output, err := s.adopt()
	require.Error(t, err)
	require.Contains(t, output, "restore it again")
}

func TestAGatewayDoesNotReplaceItsNamespaceWithAnEmptyOne(t *testing.T) {
	s := start(t)
	s.put("k", "")
	s.replaceWith(nil)
	s.awaitRefusal("has disappeared")
}
