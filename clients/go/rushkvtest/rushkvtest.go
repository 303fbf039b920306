//go:build unix

// Package rushkvtest starts a real node for your tests.
//
// The server is the program rushkv in $RUSHKV_BIN, or else in $PATH. It reads no configuration of this machine.
//
// Importing this package hides the cluster of the environment from all tests of the binary, and from the programs that they
// start: RUSHKV_URL and RUSHKV_SERVER then lead nowhere. To give a client without a URL a node, use:
//
//	t.Setenv("RUSHKV_URL", rushkvtest.Start(t))
package rushkvtest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"
	"github.com/rushkv/rushkv/clients/go/input"
	// This import changes the environment.
	_ "github.com/rushkv/rushkv/clients/go/internal/isolation"
)

// startTimeout allows for a machine that runs other work.
const startTimeout = 2 * time.Minute

// cleaner runs beside the node. Its input ends with the process of the tests, even if that panics or is killed.
const cleaner = `read _; kill -9 "$0"; sleep 1; rm -rf "$1"`

// NewClient returns a client for a new node, as from [Start]. It is closed at the end of the test.
func NewClient(t testing.TB, settings ...string) *rushkv.Client {
	t.Helper()
	client, err := rushkv.New(rushkv.Config{URL: Start(t, settings...)})
	if err != nil {
		t.Fatal(err)
	}
	// A key that is left behind disappears with the node.
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// Start starts an empty node without TLS on a free port of 127.0.0.1, and returns the address for [rushkv.Config.URL] once it
// serves. At the end of the test, the node is killed, and its data deleted. A setting looks like "storage.engine=sled".
func Start(t testing.TB, settings ...string) string {
	t.Helper()
	address, err := start(t, settings)
	if err != nil {
		t.Fatalf("rushkvtest: %v", err)
	}
	return address
}

func start(t testing.TB, settings []string) (string, error) {
	program := "rushkv"
	if dir := input.PathVariable("RUSHKV_BIN"); dir != "" {
		if err := input.CheckPath(dir); err != nil {
			return "", fmt.Errorf("RUSHKV_BIN: %w", err)
		}
		program = dir + "/rushkv"
	}
	program, err := exec.LookPath(program)
	if err != nil {
		return "", fmt.Errorf("%w; install the server, or set RUSHKV_BIN to its directory", err)
	}
	// The path of t.TempDir can be too long for a socket.
	dir, err := os.MkdirTemp("", "rushkv-")
	if err != nil {
		return "", err
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	config := filepath.Join(dir, "rushkv.toml")
	if err := os.WriteFile(config, nil, 0o600); err != nil {
		return "", err
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		return "", err
	}
	defer log.Close()

	server := exec.Command(program, "--config="+config, "--id=test", "--addr=127.0.0.1", "--port=0", "--data="+filepath.Join(dir, "data"))
	// With one partition, tests could rely on an order between keys that a larger cluster does not keep.
	defaults := []string{"metrics.addr=off", "cluster.partitions=4"}
	for _, setting := range slices.Concat(defaults, settings, []string{"log.format=json"}) {
		server.Args = append(server.Args, "--set="+setting)
	}
	server.Env = []string{}
	server.Stdout = log
	server.Stderr = log
	hasExited, err := run(t, server)
	if err != nil {
		return "", err
	}
	clean := exec.Command("sh", "-c", cleaner, strconv.Itoa(server.Process.Pid), dir)
	// Ctrl-C must not end it together with the tests.
	clean.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if _, err := clean.StdinPipe(); err != nil {
		return "", err
	}
	if _, err := run(t, clean); err != nil {
		return "", err
	}
	return awaitReady(log.Name(), hasExited)
}

// run starts a process that is killed at the end of the test. The channel is closed when it has exited.
func run(t testing.TB, process *exec.Cmd) (<-chan struct{}, error) {
	if err := process.Start(); err != nil {
		return nil, err
	}
	hasExited := make(chan struct{})
	go func() {
		// The log says why a node has exited.
		_ = process.Wait()
		close(hasExited)
	}()
	t.Cleanup(func() {
		// This only fails if the process has exited.
		_ = process.Process.Kill()
		<-hasExited
	})
	return hasExited, nil
}

func awaitReady(logFile string, hasExited <-chan struct{}) (string, error) {
	timeout := time.After(startTimeout)
	for {
		isOver := true
		select {
		case <-time.After(20 * time.Millisecond):
			isOver = false
		case <-hasExited:
		case <-timeout:
		}
		log, err := os.ReadFile(logFile)
		if err != nil {
			return "", err
		}
		if isOver {
			return "", fmt.Errorf("the node has not started:\n%s", log)
		}
		if address := addressIfReady(log); address != "" {
			return address, nil
		}
	}
}

func addressIfReady(log []byte) string {
	address := ""
	for line := range bytes.Lines(log) {
		var fields struct{ Message, Addr string }
		switch {
		case json.Unmarshal(line, &fields) != nil:
		case strings.HasPrefix(fields.Message, "listening for gRPC"):
			address = fields.Addr
		case strings.HasPrefix(fields.Message, "ready"):
			return address
		}
	}
	return ""
}
