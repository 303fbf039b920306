package tests

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

// securedNode has users.
type securedNode struct {
	*rig.Server
	t      *testing.T
	secret string
}

func startSecured(t *testing.T) securedNode {
	n := securedNode{t: t, secret: filepath.Join(t.TempDir(), "secret")}
	require.NoError(t, exec.Command(rig.Program(t, "RUSHKV_BIN")+"/rushkvctl", "secret", "generate", n.secret).Run())
	address := rig.FreeAddress()
	host, port, _ := net.SplitHostPort(address)
	// The path of t.TempDir can be too long for the node's socket.
	dir := rig.Must(os.MkdirTemp("", "rushkv-"))
	t.Cleanup(func() { os.RemoveAll(dir) })
	n.Server = rig.Start(t, address, rig.Program(t, "RUSHKV_BIN")+"/rushkv", "--config=/dev/null", "--id=test", "--addr="+host, "--port="+port,
		"--data="+dir+"/data", "--set=metrics.addr=off", "--set=cluster.partitions=1", "--set=security.secret_file="+n.secret)
	rig.Await(t, "the node serves", func() bool { return n.command("user", "list").Run() == nil })
	return n
}

func (n securedNode) command(words ...string) *exec.Cmd {
	return exec.Command(rig.Program(n.t, "RUSHKV_BIN")+"/rushkvctl", append(words, "-s", n.Address, "--secret-file", n.secret, "-ojson", "--timeout=1m")...)
}

func (n securedNode) ctl(words ...string) []byte {
	command := n.command(words...)
	command.Stderr = os.Stderr
	return rig.Must(command.Output())
}

func (n securedNode) addUser(name, rule string) (user struct{ URL, Token string }) {
	require.NoError(n.t, json.Unmarshal(n.ctl("user", "add", name, "--allow", rule), &user))
	return user
}

// gateway has a user of its own.
func (n securedNode) gateway(name string, flags ...string) *rig.Server {
	file := filepath.Join(n.t.TempDir(), "gateway.toml")
	settings := "rushkv-url = '" + n.addUser(name, "read,write "+prefix+"*").URL + "'"
	require.NoError(n.t, os.WriteFile(file, []byte(settings), 0o600))
	address := rig.FreeAddress()
	for at := range flags {
		flags[at] = strings.ReplaceAll(flags[at], "ADDRESS", address)
	}
	argv := append([]string{rig.Program(n.t, "RUSHKV_ETCD"), "--config-file=" + file}, flags...)
	return rig.Start(n.t, address, argv...)
}

func logIn(t *testing.T, user, password string, security *tls.Config, gateways ...*rig.Server) (*clientv3.Client, error) {
	settings := clientv3.Config{Username: user, Password: password, TLS: security, Logger: zap.NewNop(), DialTimeout: rig.Patience}
	for _, gateway := range gateways {
		settings.Endpoints = append(settings.Endpoints, gateway.Address)
	}
	client, err := clientv3.New(settings)
	if err == nil {
		t.Cleanup(func() { client.Close() })
	}
	return client, err
}

const plain = "--listen-client-urls=http://ADDRESS"

func TestALoginNeedsRightsAndEndsWithThem(t *testing.T) {
	ctx, node := rig.Context(t), startSecured(t)
	open, closed := node.gateway("open", plain), node.gateway("closed", plain, "--require-login")
	app, reader := node.addUser("app", "read,write "+prefix+"*"), node.addUser("reader", "read "+prefix+"*")
	stranger := node.addUser("stranger", "read,write etcd/{other}/*")

	require.NoError(t, errOf(open.Client().Put(ctx, "k", "as before")))
	require.ErrorIs(t, errOf(closed.Client().Get(ctx, "k")), rpctypes.ErrUserEmpty)
	require.ErrorIs(t, errOf(logIn(t, "app", "wrong", nil, closed)), rpctypes.ErrAuthFailed)
	require.ErrorIs(t, errOf(logIn(t, "app", " ", nil, closed)), rpctypes.ErrAuthFailed)
	require.ErrorIs(t, errOf(logIn(t, "app", reader.Token, nil, closed)), rpctypes.ErrAuthFailed)
	require.ErrorIs(t, errOf(logIn(t, "stranger", stranger.Token, nil, closed)), rpctypes.ErrPermissionDenied)

	var partial struct{ Token string }
	require.NoError(t, json.Unmarshal(node.ctl("user", "add", "partial", "--allow", "read "+prefix+"*", "--allow", "write "+prefix+"h*"), &partial))
	require.ErrorIs(t, errOf(rig.Must(logIn(t, "partial", partial.Token, nil, closed)).Put(ctx, "k", "")), rpctypes.ErrPermissionDenied)

	reading := rig.Must(logIn(t, "reader", reader.Token, nil, open, closed))
	writing := rig.Must(logIn(t, "app", app.Token, nil, open, closed))
	for range 4 {
		require.NoError(t, errOf(writing.Put(ctx, "k", "v")))
		require.NoError(t, errOf(reading.Txn(ctx).Then(clientv3.OpGet("k")).Commit()))
		require.ErrorIs(t, errOf(reading.Txn(ctx).Else(clientv3.OpDelete("k")).Commit()), rpctypes.ErrPermissionDenied)
	}
	lock := func() error {
		request := &v3lockpb.LockRequest{Name: []byte("job"), Lease: int64(rig.Must(writing.Grant(ctx, 600)).ID)}
		return errOf(v3lockpb.NewLockClient(writing.ActiveConnection()).Lock(ctx, request))
	}
	require.NoError(t, lock())
	waiting := make(chan error, 1)
	go func() { waiting <- lock() }()
	rig.Await(t, "the second one waits", func() bool { return rig.Must(writing.Get(ctx, "job", clientv3.WithPrefix())).Count == 2 })
	watch := writing.Watch(ctx, "k", clientv3.WithCreatedNotify())
	next(t, watch)

	node.ctl("user", "remove", "app")
	ended := <-watch
	require.ErrorIs(t, ended.Err(), rpctypes.ErrInvalidAuthToken)
	require.Error(t, <-waiting)
	for _, gateway := range []*rig.Server{open, closed} {
		rig.Await(t, "the gateway refuses the user", func() bool { return errOf(logIn(t, "app", app.Token, nil, gateway)) != nil })
	}
	require.Error(t, errOf(writing.Get(ctx, "k")))
	require.NoError(t, errOf(reading.Get(ctx, "k")))
}

func TestALoginKeepsItsWatchesThroughAnOutage(t *testing.T) {
	t.Parallel()
	ctx, node := rig.Context(t), startSecured(t)
	gateway := node.gateway("gateway", plain)
	client := rig.Must(logIn(t, "app", node.addUser("app", "read,write "+prefix+"*").Token, nil, gateway))
	watch := client.Watch(ctx, "k", clientv3.WithCreatedNotify())
	next(t, watch)

	// The checks of the session and of a new login would each have failed by then.
	node.Signal(syscall.SIGSTOP)
	time.Sleep(13 * time.Second)
	node.Signal(syscall.SIGCONT)
	rig.Await(t, "a put succeeds", func() bool { return errOf(client.Put(ctx, "k", "")) == nil })
	require.NotEmpty(t, next(t, watch).Events)
}

func TestALoginWorksInJSONAndNoHeaderReplacesIt(t *testing.T) {
	node := startSecured(t)
	s := &site{t: t, ctx: rig.Context(t), gateway: node.gateway("gateway", plain, "--require-login")}
	for _, header := range [][]string{{}, {"Grpc-Metadata-Rushkv-Etcd-Origin", "1"}, {"Authorization", "login."}, {"Authorization", "other"}} {
		code, _ := s.request("POST", "/v3/kv/put", putJSON, header...)
		require.NotEqual(t, http.StatusOK, code, header)
	}
	claimed := metadata.AppendToOutgoingContext(s.ctx, "rushkv-etcd-origin", "1")
	require.ErrorIs(t, errOf(s.gateway.Client().Get(claimed, "k")), rpctypes.ErrUserEmpty)

	password := node.addUser("app", "read,write "+prefix+"*").Token
	_, body := s.request("POST", "/v3/auth/authenticate", `{"name": "app", "password": "`+password+`"}`)
	var response struct{ Token string }
	require.NoError(t, json.Unmarshal([]byte(body), &response))
	code, _ := s.request("POST", "/v3/kv/put", putJSON, "Authorization", response.Token)
	require.Equal(t, http.StatusOK, code)
}

func TestACertificateOrALoginGetsIn(t *testing.T) {
	ctx, node := rig.Context(t), startSecured(t)
	host, _, _ := net.SplitHostPort(rig.FreeAddress())
	certificate, key := selfSigned(t, host)
	gateway := node.gateway("gateway", "--listen-client-urls=https://ADDRESS", "--require-login",
		"--cert-file="+certificate, "--key-file="+key, "--trusted-ca-file="+certificate)
	without := rig.Must(transport.TLSInfo{TrustedCAFile: certificate}.ClientConfig())
	with := rig.Must(transport.TLSInfo{TrustedCAFile: certificate, CertFile: certificate, KeyFile: key}.ClientConfig())

	get := func(user, password string, security *tls.Config) error {
		return errOf(rig.Must(logIn(t, user, password, security, gateway)).Get(ctx, "k"))
	}
	require.NoError(t, get("", "", with))
	require.NoError(t, get("app", node.addUser("app", "read "+prefix+"*").Token, without))
	require.ErrorIs(t, get("", "", without), rpctypes.ErrUserEmpty)
}

func TestAnOpenClusterHasNoLogins(t *testing.T) {
	s := start(t)
	require.NoError(t, errOf(rig.Must(logIn(t, "app", "secret", nil, s.gateway)).Put(s.ctx, "k", "")))
	require.False(t, rig.Must(pb.NewAuthClient(s.etcd.ActiveConnection()).AuthStatus(s.ctx, &pb.AuthStatusRequest{})).Enabled)

	ctx, cancel := context.WithTimeout(s.ctx, rig.Patience)
	defer cancel()
	flags := []string{"--rushkv-url=" + s.node, "--listen-client-urls=http://" + rig.FreeAddress(), "--require-login"}
	output, _ := exec.CommandContext(ctx, rig.Program(t, "RUSHKV_ETCD"), flags...).CombinedOutput()
	require.Contains(t, string(output), "the cluster has no users")
}

func TestCallsWithoutALoginAreBoundedOnTheirOwn(t *testing.T) {
	s := start(t)
	health := healthpb.NewHealthClient(s.gateway.Client().ActiveConnection())
	watch := func() healthpb.Health_WatchClient {
		return rig.Must(health.Watch(s.ctx, &healthpb.HealthCheckRequest{}))
	}
	for range 16_384 {
		watch()
	}
	rig.Await(t, "they have all of their places", func() bool { return errOf(watch().Recv()) != nil })
	s.put("k", "")
}
