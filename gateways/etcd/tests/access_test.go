package tests

import (
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/rushkv/rushkv/clients/go/rushkvtest"

	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

// putJSON sets the key k to v.
const putJSON = `{"key": "aw==", "value": "dg=="}`

func TestJSONHasTheFormOfEtcd(t *testing.T) {
	s := start(t)
	for _, call := range []struct{ method, path, body, want string }{
		{"POST", "/v3/kv/put", putJSON, `"revision":"2"`},
		{"POST", "/v3/kv/range", `{"key": "aw=="}`, `"mod_revision":"2"`},
		{"POST", "/v3/kv/range", `{}`, `etcdserver: key is not provided`},
		{"POST", "/v3/lease/grant", `{"ID": 5, "TTL": 600}`, `"TTL":"600"`},
		{"POST", "/v3/lease/keepalive", `{"ID": 5}`, `"TTL":"600"`},
		{"POST", "/v3/lock/lock", `{"name": "bA==", "lease": 5}`, `"key":"bC81"`},
		{"POST", "/v3/cluster/member/list", `{}`, `"clientURLs":["http://` + s.gateway.Address},
		{"GET", "/version", "", `"etcdcluster":"3.7.0"`},
		{"GET", "/health", "", `"health":"true"`},
		{"GET", "/metrics", "", `rushkv_etcd_revision{etcd_namespace="default"}3`},
	} {
		_, body := s.request(call.method, call.path, call.body)
		// The encoder adds spaces at random.
		require.Contains(t, strings.ReplaceAll(body, " ", ""), strings.ReplaceAll(call.want, " ", ""), call.path)
	}
}

func TestWebPagesAreRefused(t *testing.T) {
	s := start(t)
	for _, header := range [][]string{{"Origin", "https://example.org"}, {"Origin", "null"}, {"Sec-Fetch-Site", "cross-site"}, {"Host", "example.org"}} {
		code, _ := s.request("POST", "/v3/kv/put", putJSON, header...)
		require.Contains(t, []int{http.StatusForbidden, http.StatusMisdirectedRequest}, code, header)
	}
	require.Zero(t, s.count())
}

// selfSigned returns the files of a certificate and its key.
func selfSigned(t *testing.T, host string) (string, string) {
	certificate, key := filepath.Join(t.TempDir(), "certificate"), filepath.Join(t.TempDir(), "key")
	output, err := exec.Command("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
		"-subj", "/CN=test", "-addext", "subjectAltName=IP:"+host, "-out", certificate, "-keyout", key).CombinedOutput()
	require.NoError(t, err, string(output))
	return certificate, key
}

func TestOnlyClientsWithATrustedCertificateGetIn(t *testing.T) {
	address := rig.FreeAddress()
	host, _, _ := net.SplitHostPort(address)
	certificate, key := selfSigned(t, host)
	rig.Start(t, address, rig.Program(t, "RUSHKV_ETCD"), "--rushkv-url="+rushkvtest.Start(t), "--listen-client-urls=https://"+address,
		"--cert-file="+certificate, "--key-file="+key, "--trusted-ca-file="+certificate)

	authorities := x509.NewCertPool()
	authorities.AppendCertsFromPEM(rig.Must(os.ReadFile(certificate)))
	presenting := func(certificate tls.Certificate) *tls.Config {
		present := func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &certificate, nil }
		return &tls.Config{RootCAs: authorities, GetClientCertificate: present}
	}
	putGRPC := func(security credentials.TransportCredentials) error {
		connection := rig.Must(grpc.NewClient(address, grpc.WithTransportCredentials(security), grpc.WithNoProxy()))
		defer connection.Close()
		return errOf(pb.NewKVClient(connection).Put(rig.Context(t), &pb.PutRequest{Key: []byte("k")}))
	}
	putHTTP := func(config *tls.Config) bool {
		client := http.Client{Transport: &http.Transport{TLSClientConfig: config, ForceAttemptHTTP2: true}, Timeout: rig.Patience}
		response, err := client.Post("https://"+address+"/v3/kv/put", "application/json", strings.NewReader(putJSON))
		return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK
	}

	trusted := rig.Must(tls.LoadX509KeyPair(certificate, key))
	require.NoError(t, putGRPC(credentials.NewTLS(presenting(trusted))))
	require.True(t, putHTTP(presenting(trusted)))
	require.Error(t, putGRPC(insecure.NewCredentials()))
	for _, other := range []tls.Certificate{{}, rig.Must(tls.LoadX509KeyPair(selfSigned(t, host)))} {
		require.Error(t, putGRPC(credentials.NewTLS(presenting(other))))
		require.False(t, putHTTP(presenting(other)))
	}
}
