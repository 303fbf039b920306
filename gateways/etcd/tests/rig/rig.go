// Package rig runs gateways and etcd as processes on loopback.
package rig

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// Patience outlasts any fault, also on a busy machine.
const Patience = 2 * time.Minute

// Server is a gateway or etcd. It is killed at the end of the test.
type Server struct {
	// Address is HOST:PORT.
	Address string

	t       testing.TB
	argv    []string
	log     string
	process *exec.Cmd
}

// Program returns the path in a variable that gateways/etcd/test sets.
func Program(t testing.TB, variable string) string {
	path := os.Getenv(variable)
	require.NotEmpty(t, path, "set %s, or run the tests with gateways/etcd/test", variable)
	return path
}

// Gateway starts one for a cluster. Later flags override earlier ones.
func Gateway(t testing.TB, cluster string, flags ...string) *Server {
	address := FreeAddress()
	argv := []string{Program(t, "RUSHKV_ETCD"), "--rushkv-url=" + cluster, "--listen-client-urls=http://" + address}
	return Start(t, address, slices.Concat(argv, flags)...)
}

// Etcd starts one member without fsync.
func Etcd(t testing.TB) *Server {
	address := FreeAddress()
	return Start(t, address, Program(t, "ETCD"), "--data-dir="+t.TempDir(), "--unsafe-no-fsync", "--log-level=error",
		"--listen-client-urls=http://"+address, "--advertise-client-urls=http://"+address, "--listen-peer-urls=http://"+FreeAddress())
}

// Start returns once the program accepts connections. If the test fails, it prints the log.
func Start(t testing.TB, address string, argv ...string) *Server {
	s := &Server{Address: address, t: t, argv: argv, log: filepath.Join(t.TempDir(), "log")}
	t.Cleanup(func() {
		s.Kill()
		// The race detector ends the process, which a test of faults would not notice.
		if strings.Contains(s.Log(), "WARNING: DATA RACE") {
			t.Error("the program has a data race")
		}
		if t.Failed() {
			t.Logf("log of %s:\n%s", address, s.Log())
		}
	})
	s.Restart()
	return s
}

// Restart starts a server that is not running.
func (s *Server) Restart() {
	log, err := os.OpenFile(s.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	require.NoError(s.t, err)
	defer log.Close()
	s.process = exec.Command(s.argv[0], s.argv[1:]...)
	s.process.Stdout = log
	s.process.Stderr = log
	// Variables could change the settings.
	s.process.Env = []string{"GORACE=halt_on_error=1"}
	require.NoError(s.t, s.process.Start())
	Await(s.t, "the server listens", func() bool {
		connection, err := net.Dial("tcp", s.Address)
		return err == nil && connection.Close() == nil
	})
}

// Log returns the output of all runs.
func (s *Server) Log() string {
	text, err := os.ReadFile(s.log)
	require.NoError(s.t, err)
	return string(text)
}

// Dump ends the process, and returns its log with the stacks of its goroutines.
func (s *Server) Dump() string {
	// These only fail because the process has exited.
	_ = s.process.Process.Signal(syscall.SIGQUIT)
	_ = s.process.Process.Signal(syscall.SIGCONT)
	_ = s.process.Wait()
	return s.Log()
}

// Pid returns the id of the running process.
func (s *Server) Pid() int {
	return s.process.Process.Pid
}

// Signal sends one to the running process.
func (s *Server) Signal(signal syscall.Signal) {
	require.NoError(s.t, s.process.Process.Signal(signal))
}

// Stop returns an error unless the exit code is 0.
func (s *Server) Stop() error {
	s.Signal(syscall.SIGTERM)
	return s.process.Wait()
}

// Kill ends the process like a crash.
func (s *Server) Kill() {
	if s.process != nil && s.process.Process != nil {
		// These only fail because the process has exited.
		_ = s.process.Process.Kill()
		_ = s.process.Wait()
	}
}

// Client returns one with a connection of its own.
func (s *Server) Client(options ...grpc.DialOption) *clientv3.Client {
	pauses := backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1.5, MaxDelay: time.Second}
	options = append(options, grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: Patience}))
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{s.Address}, Logger: zap.NewNop(), DialOptions: options})
	require.NoError(s.t, err)
	s.t.Cleanup(func() { client.Close() })
	return client
}

// givenAddresses contains the results of FreeAddress, on which their servers may not listen yet.
var givenAddresses sync.Map

// FreeAddress has a port below the range for outgoing connections, which could otherwise take it during a restart. Its host is of this
// process alone, so other tests can't take it either.
func FreeAddress() string {
	pid := os.Getpid()
	for {
		address := fmt.Sprintf("127.%d.%d.%d:%d", 1+pid>>16, pid>>8&255, pid&255, 10000+rand.N(10000))
		if _, isGiven := givenAddresses.LoadOrStore(address, true); isGiven {
			continue
		}
		if listener, err := net.Listen("tcp", address); err == nil {
			listener.Close()
			return address
		}
	}
}

// Context ends with the test, or when it hangs.
func Context(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 3*Patience)
	t.Cleanup(cancel)
	return ctx
}

// Await fails the test unless a condition holds soon.
func Await(t testing.TB, what string, holds func() bool) {
	t.Helper()
	for deadline := time.Now().Add(Patience); !holds(); time.Sleep(20 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "timed out: %s", what)
	}
}

// Must panics, because it has no test to fail. The cleanup of the test still runs.
func Must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}
