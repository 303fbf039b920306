// Package tests uses real gateways and nodes as applications and operators do.
package tests

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	rushkv "github.com/rushkv/rushkv/clients/go"
	"github.com/rushkv/rushkv/clients/go/rushkvtest"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

var prefix = layout.Prefix("default")

// site is a node with one gateway.
type site struct {
	t       *testing.T
	ctx     context.Context
	node    string
	native  *rushkv.Client
	gateway *rig.Server
	etcd    *clientv3.Client
}

func start(t *testing.T, flags ...string) *site {
	s := &site{t: t, ctx: rig.Context(t), node: rushkvtest.Start(t, "cluster.partitions=1")}
	s.native = rig.Must(rushkv.New(rushkv.Config{URL: s.node, Timeout: rig.Patience}))
	t.Cleanup(func() { s.native.Close() })
	s.gateway = rig.Gateway(t, s.node, flags...)
	s.etcd = s.gateway.Client()
	return s
}

func (s *site) put(key, value string, options ...clientv3.OpOption) int64 {
	return rig.Must(s.etcd.Put(s.ctx, key, value, options...)).Header.Revision
}

// fill puts keys that start with many/.
func (s *site) fill(count int, options ...clientv3.OpOption) {
	for first := 0; first < count; first += 125 {
		var ops []clientv3.Op
		for number := first; number < min(first+125, count); number++ {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("many/%06d", number), "value", options...))
		}
		rig.Must(s.etcd.Txn(s.ctx).Then(ops...).Commit())
	}
}

func (s *site) count() int64 {
	return rig.Must(s.etcd.Get(s.ctx, "", clientv3.WithPrefix(), clientv3.WithCountOnly())).Count
}

func (s *site) head() layout.Head {
	return rig.Must(layout.DecodeHead(rig.Must(s.native.Get(s.ctx, prefix+layout.HeadKey)).Value))
}

// usage returns a number that Linux keeps about the gateway.
func (s *site) usage(file, field string) int {
	text := rig.Must(os.ReadFile(fmt.Sprintf("/proc/%d/%s", s.gateway.Pid(), file)))
	return rig.Must(strconv.Atoi(string(regexp.MustCompile(field + `:\s+(\d+)`).FindSubmatch(text)[1])))
}

func (s *site) peakMiB() int {
	return s.usage("status", "VmHWM") >> 10
}

func (s *site) receivedBytes() int {
	return s.usage("io", "rchar")
}

// request returns the status and the body. The headers are pairs of a name and a value.
func (s *site) request(method, path, body string, headers ...string) (int, string) {
	request := rig.Must(http.NewRequestWithContext(s.ctx, method, "http://"+s.gateway.Address+path, strings.NewReader(body)))
	for at := 0; at < len(headers); at += 2 {
		request.Header.Set(headers[at], headers[at+1])
	}
	request.Host = request.Header.Get("Host")
	response := rig.Must(direct.Do(request))
	defer response.Body.Close()
	return response.StatusCode, string(rig.Must(io.ReadAll(response.Body)))
}

// direct ignores the variables for a proxy.
var direct = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}

// next returns the next response of a watch that has not failed.
func next(t *testing.T, watch clientv3.WatchChan) clientv3.WatchResponse {
	t.Helper()
	response, isOpen := <-watch
	require.True(t, isOpen)
	require.NoError(t, response.Err())
	return response
}

func errOf[T any](_ T, err error) error {
	return err
}
