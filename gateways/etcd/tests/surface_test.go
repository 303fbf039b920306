package tests

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

// refused is the short list of the guide: the starts of methods and commands that the gateway refuses, with the reason.
var refused = map[string][]string{
	"users and rights are those of RushKV":  {"Auth/User", "Auth/Role", "Auth/AuthEnable", "user ", "role ", "auth enable"},
	"a member is a running gateway":         {"Cluster/MemberAdd", "Cluster/MemberRemove", "Cluster/MemberUpdate", "Cluster/MemberPromote", "member add", "member remove", "member update", "member promote"},
	"a snapshot is a file of etcd's engine": {"Maintenance/Snapshot", "snapshot save"},
	"there is no format of etcd to go back": {"Maintenance/Downgrade", "downgrade "},
}

// expectedError returns a part of the error for a method or a command, or nothing if it has to succeed.
func expectedError(name string) string {
	for starts := range maps.Values(refused) {
		if slices.ContainsFunc(starts, func(start string) bool { return strings.HasPrefix(name, start) }) {
			return "is not supported"
		}
	}
	if name == "Auth/Authenticate" {
		return "authentication is not enabled"
	}
	return ""
}

// endpoint is the gateway, or a proxy before it.
type endpoint struct {
	*site
	url string
	// certificate is empty without TLS.
	certificate string
}

func (e endpoint) security() *tls.Config {
	return rig.Must(transport.TLSInfo{TrustedCAFile: e.certificate}.ClientConfig())
}

// publicName is what clients of the proxy send as the host.
const publicName = "etcd.example.org"

// startProxy ends TLS, and passes all bytes on, including the header Host.
func startProxy(t *testing.T, listener net.Listener, target string) (certificate string) {
	host, _, _ := net.SplitHostPort(listener.Addr().String())
	certificate, key := selfSigned(t, host)
	pair := rig.Must(tls.LoadX509KeyPair(certificate, key))
	secured := tls.NewListener(listener, &tls.Config{Certificates: []tls.Certificate{pair}, NextProtos: []string{"h2", "http/1.1"}})
	t.Cleanup(func() { secured.Close() })
	pass := func(to, from net.Conn) {
		defer to.Close()
		// An error only ends the connection.
		_, _ = io.Copy(to, from)
	}
	go func() {
		for client, err := secured.Accept(); err == nil; client, err = secured.Accept() {
			if gateway, err := net.Dial("tcp", target); err == nil {
				go pass(gateway, client)
				go pass(client, gateway)
			}
		}
	}()
	return certificate
}

func TestAllThatEtcdOffersWorksOrIsListed(t *testing.T) {
	for _, hasProxy := range []bool{false, true} {
		for _, isUsed := range []bool{false, true} {
			t.Run(fmt.Sprintf("proxy=%v,used=%v", hasProxy, isUsed), func(t *testing.T) {
				t.Parallel()
				var e endpoint
				if hasProxy {
					listener := rig.Must(net.Listen("tcp", rig.FreeAddress()))
					e.url = "https://" + listener.Addr().String()
					e.site = start(t, "--advertise-client-urls="+e.url+",https://"+publicName+":443")
					e.certificate = startProxy(t, listener, e.gateway.Address)
				} else {
					e.site = start(t)
					e.url = "http://" + e.gateway.Address
				}
				if isUsed {
					e.fill(600, clientv3.WithLease(rig.Must(e.etcd.Grant(e.ctx, 600)).ID))
					rig.Must(e.etcd.Delete(e.ctx, "many/000", clientv3.WithRange("many/0003")))
					rig.Must(e.etcd.Compact(e.ctx, 3))
				}
				e.walkPaths()
				e.walkServices()
				e.walkCommands()
			})
		}
	}
}

// send returns the first line of a response, because a stream has no end.
func (e endpoint) send(method, path, body string) (int, string) {
	request := rig.Must(http.NewRequestWithContext(e.ctx, method, e.url+path, strings.NewReader(body)))
	client := direct
	if e.certificate != "" {
		request.Host = publicName
		client = &http.Client{Transport: &http.Transport{TLSClientConfig: e.security(), DisableKeepAlives: true}}
	}
	response := rig.Must(client.Do(request))
	defer response.Body.Close()
	line, _ := bufio.NewReader(response.Body).ReadString('\n')
	return response.StatusCode, line
}

func (e endpoint) walkPaths() {
	for _, path := range strings.Fields(`/version /metrics /health /health?serializable=true /health?exclude=NOSPACE /livez /livez?verbose
		/livez/serializable_read /readyz /readyz?exclude=data_corruption /readyz/data_corruption /readyz/linearizable_read
		/readyz/non_learner /readyz/serializable_read`) {
		code, body := e.send("GET", path, "")
		assert.Equal(e.t, http.StatusOK, code, "%s: %s", path, body)
	}
	code, _ := e.send("OPTIONS", "/", "")
	assert.Equal(e.t, http.StatusOK, code)
}

// request returns one in JSON that etcd would accept.
func (e endpoint) request(method string) string {
	lease := func() clientv3.LeaseID { return rig.Must(e.etcd.Grant(e.ctx, 600)).ID }
	leader := func() string {
		id := lease()
		revision := e.put("e/1", "", clientv3.WithLease(id))
		return fmt.Sprintf(`{"name": "ZQ==", "leader": {"name": "ZQ==", "key": "ZS8x", "rev": %d, "lease": %d}}`,
			cmp.Or(rig.Must(e.etcd.Get(e.ctx, "e/1")).Kvs[0].CreateRevision, revision), id)
	}
	switch method {
	case "KV/Compact":
		return fmt.Sprintf(`{"revision": %d}`, e.put("k", ""))
	case "Watch/Watch":
		return `{"create_request": {"key": "aw=="}}`
	case "Lease/LeaseRevoke", "Lease/LeaseKeepAlive", "Lease/LeaseTimeToLive":
		return fmt.Sprintf(`{"ID": %d}`, lease())
	case "Maintenance/MoveLeader":
		return fmt.Sprintf(`{"targetID": "%d"}`, rig.Must(e.etcd.MemberList(e.ctx)).Members[0].ID)
	case "Lock/Lock", "Election/Campaign":
		rig.Must(e.etcd.Delete(e.ctx, "l/", clientv3.WithPrefix()))
		return fmt.Sprintf(`{"name": "bA==", "lease": %d}`, lease())
	case "Election/Proclaim", "Election/Leader", "Election/Observe", "Election/Resign":
		return leader()
	}
	return `{"key": "aw==", "TTL": 600}`
}

// walkServices takes the methods and their paths from etcd's own definitions.
func (e endpoint) walkServices() {
	security := insecure.NewCredentials()
	if e.certificate != "" {
		security = credentials.NewTLS(e.security())
	}
	_, address, _ := strings.Cut(e.url, "://")
	connection := rig.Must(grpc.NewClient(address, grpc.WithTransportCredentials(security), grpc.WithNoProxy()))
	defer connection.Close()

	calls := 0
	for _, pkg := range []protoreflect.FullName{"etcdserverpb", "v3lockpb", "v3electionpb", "grpc.health.v1"} {
		for file := range func(yield func(protoreflect.FileDescriptor) bool) {
			protoregistry.GlobalFiles.RangeFilesByPackage(pkg, yield)
		} {
			for at := range file.Services().Len() {
				methods := file.Services().Get(at).Methods()
				for at := range methods.Len() {
					calls += e.walkMethod(connection, methods.Get(at))
				}
			}
		}
	}
	require.Greater(e.t, calls, 150)
}

// walkMethod returns the number of its calls.
func (e endpoint) walkMethod(connection *grpc.ClientConn, method protoreflect.MethodDescriptor) int {
	name := fmt.Sprintf("%s/%s", method.Parent().Name(), method.Name())
	ctx, cancel := context.WithCancel(e.ctx)
	defer cancel()
	request := dynamicpb.NewMessage(method.Input())
	require.NoError(e.t, protojson.UnmarshalOptions{DiscardUnknown: true}.Unmarshal([]byte(e.request(name)), request))
	stream := rig.Must(connection.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name())))
	// If this fails, the response says why.
	_ = stream.SendMsg(request)
	if err := stream.RecvMsg(dynamicpb.NewMessage(method.Output())); expectedError(name) == "" {
		assert.NoError(e.t, err, name)
	} else {
		assert.ErrorContains(e.t, err, expectedError(name), name)
	}

	var paths []string
	if rule := proto.GetExtension(method.Options(), annotations.E_Http).(*annotations.HttpRule); rule != nil {
		for _, binding := range append([]*annotations.HttpRule{rule}, rule.AdditionalBindings...) {
			paths = append(paths, binding.GetPost(), strings.Replace(binding.GetPost(), "/v3/", "/v3beta/", 1))
		}
	}
	for _, path := range paths {
		code, body := e.send("POST", path, e.request(name))
		assert.Equal(e.t, expectedError(name) == "", code == http.StatusOK && !strings.Contains(body, `"error"`), "%s: %s", path, body)
		assert.Contains(e.t, body, expectedError(name), path)
	}
	return 1 + len(paths)
}

func (e endpoint) etcdctl(ctx context.Context, words ...string) *exec.Cmd {
	command := exec.CommandContext(ctx, rig.Program(e.t, "ETCDCTL"), words...)
	command.Env = []string{"ETCDCTL_ENDPOINTS=" + e.url, "ETCDCTL_CACERT=" + e.certificate, "ETCDCTL_COMMAND_TIMEOUT=2m", "ETCDCTL_DIAL_TIMEOUT=2m"}
	return command
}

// listedCommands returns those of etcdctl's help that have no subcommands.
func (e endpoint) listedCommands(parent ...string) (commands []string) {
	help := string(rig.Must(e.etcdctl(e.ctx, append(parent, "--help")...).CombinedOutput()))
	help, _, _ = strings.Cut(help, "Flags:")
	_, help, _ = strings.Cut(help, "Usage:")
	for _, found := range regexp.MustCompile(`(?m)^  ([a-z-]+) +[A-Z]`).FindAllStringSubmatch(help, -1) {
		commands = append(commands, e.listedCommands(append(slices.Clone(parent), found[1])...)...)
	}
	if len(commands) == 0 {
		return []string{strings.Join(parent, " ")}
	}
	return commands
}

func (e endpoint) walkCommands() {
	member := fmt.Sprintf("%x", rig.Must(e.etcd.MemberList(e.ctx)).Members[0].ID)
	lease := func() string { return fmt.Sprintf("%x", rig.Must(e.etcd.Grant(e.ctx, 600)).ID) }
	arguments := map[string]string{
		"get": "k", "put": "k v", "del": "k", "lock": "job -- /bin/true", "elect": "primary me", "completion": "bash",
		"compaction": fmt.Sprint("--physical ", e.put("watched", "")), "watch": fmt.Sprint("watched --rev ", e.head().Revision),
		"lease grant": "600", "lease revoke": lease(), "lease timetolive": "--keys " + lease(), "lease keep-alive": "--once " + lease(),
		"make-mirror": "--prefix watched --dest-prefix mirrored " + e.gateway.Address, "move-leader": member,
		"member add": "new --peer-urls http://127.0.0.1:1", "member update": member + " --peer-urls http://127.0.0.1:1",
		"member remove": member, "member promote": member, "snapshot save": filepath.Join(e.t.TempDir(), "snapshot"),
		"downgrade validate": "3.6", "downgrade enable": "3.6",
		"user add": "u:p", "user delete": "u", "user get": "u", "user passwd": "u --interactive=false", "user grant-role": "u r", "user revoke-role": "u r",
		"role add": "r", "role delete": "r", "role get": "r", "role grant-permission": "r read k", "role revoke-permission": "r k",
	}
	commands := e.listedCommands()
	require.Greater(e.t, len(commands), 45)
	for _, name := range commands {
		ctx, cancel := context.WithCancel(e.ctx)
		command := e.etcdctl(ctx, strings.Fields(name+" "+arguments[name])...)
		switch name {
		case "check perf", "check datascale":
			// These take a minute, and judge the speed of the machine.
			if os.Getenv("RUSHKV_ETCD_CHECKS") != "" && e.certificate == "" {
				output, _ := command.CombinedOutput()
				assert.Regexp(e.t, "PASS", string(output), name)
			}
		case "watch", "elect":
			output := rig.Must(command.StdoutPipe())
			require.NoError(e.t, command.Start())
			assert.NoError(e.t, errOf(output.Read(make([]byte, 1))), name)
		case "make-mirror":
			require.NoError(e.t, command.Start())
			rig.Await(e.t, "the key is mirrored", func() bool { return rig.Must(e.etcd.Get(e.ctx, "mirrored")).Count == 1 })
		default:
			command.Stdin = strings.NewReader(map[string]string{"txn": "\nput k v\n\n\n", "user passwd": "p\n"}[name])
			output, err := command.CombinedOutput()
			assert.Equal(e.t, expectedError(name) == "", err == nil, "%s: %s", name, output)
			assert.Contains(e.t, string(output), expectedError(name), name)
		}
		cancel()
		// Most have ended already.
		_ = command.Wait()
	}
}

func TestTheUsualAlertsForEtcdHaveTheirMetrics(t *testing.T) {
	s := start(t)
	s.put("k", "")
	_, page := s.request("GET", "/metrics", "")
	for _, line := range []string{
		`etcd_server_has_leader{.*} 1`,
		`etcd_server_proposals_failed_total{.*} 0`,
		`etcd_server_quota_backend_bytes{.*} 2.147483648e\+09`,
		`etcd_mvcc_db_total_size_in_bytes{.*} \d\d\d`,
		`etcd_mvcc_db_total_size_in_use_in_bytes{.*} \d\d\d`,
		`etcd_disk_backend_commit_duration_seconds_bucket{.*le="\+Inf"} 1`,
		`grpc_server_handled_total{.*grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1`,
		`grpc_server_handling_seconds_bucket{.*grpc_method="Put".*le="\+Inf"} 1`,
	} {
		require.Regexp(t, "(?m)^"+line+"$", page)
	}
}
