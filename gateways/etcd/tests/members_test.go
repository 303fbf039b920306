package tests

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

func TestAClientGetsNoLoopbackURLOfAnotherMachine(t *testing.T) {
	s := start(t)
	neighbour := rig.Gateway(t, s.node)
	for id, record := range []string{
		`{"id": 1, "name": "elsewhere", "urls": ["http://localhost:2379", "https://10.0.0.2:2379"], "network": "other"}`,
		`{"id": 2, "name": "hidden", "urls": ["http://127.0.0.1:2379"], "network": "other"}`,
		`{"id": 3, "name": "unknown", "urls": ["http://[::1]:2379"]}`,
	} {
		rig.Must(s.native.Put(s.ctx, prefix+layout.MemberKey(uint64(id+1)), record))
	}
	var urls []string
	rig.Await(t, "the neighbour is listed", func() bool {
		urls = nil
		for _, member := range rig.Must(s.etcd.MemberList(s.ctx)).Members {
			urls = append(urls, member.ClientURLs...)
		}
		return len(urls) >= 3
	})
	require.ElementsMatch(t, []string{"http://" + s.gateway.Address, "http://" + neighbour.Address, "https://10.0.0.2:2379"}, urls)
}
