//go:build unix

// Package testcluster runs real nodes on loopback, for tests and examples.
package testcluster

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

// startTimeout allows for a machine that runs other work.
const startTimeout = 2 * time.Minute

// Cluster has no TLS.
type Cluster struct {
	Nodes []*Node
	dir   string
}

// Node is one server. Only one goroutine at a time may use it.
type Node struct {
	Address string
	// Socket is the address of its Unix socket.
	Socket string

	dir, metrics string
	args         []string
	process      *exec.Cmd
}

// program returns the server in $RUSHKV_BIN, or else the one of make run.
func program() string {
	_, source, _, _ := runtime.Caller(0)
	repository := filepath.Join(filepath.Dir(source), "../../../..")
	return filepath.Join(cmp.Or(os.Getenv("RUSHKV_BIN"), repository), "rushkv")
}

// Start returns when all nodes serve.
func Start(size int) (*Cluster, error) {
	// The usual directory may be in memory, where an fsync takes no time.
	dir, err := os.MkdirTemp("/var/tmp", "rushkv-go-")
	if err != nil {
		return nil, err
	}
	c := &Cluster{dir: dir}
	for number := range size {
		n := &Node{Address: freeAddress(), metrics: freeAddress(), dir: filepath.Join(dir, strconv.Itoa(number))}
		n.Socket = "unix:" + filepath.Join(n.dir, "admin.sock")
		c.Nodes = append(c.Nodes, n)
	}
	for number, n := range c.Nodes {
		_, port, _ := net.SplitHostPort(n.Address)
		n.args = []string{fmt.Sprint("-id=node", number+1), "-addr=127.0.0.1", "-port=" + port, "-data=" + n.dir}
		n.args = append(n.args, "--set", "metrics.addr="+n.metrics, "--set", "cluster.partitions=4")
		if size > 1 {
			n.args = append(n.args, "--set", "peers="+c.URL())
		}
		err = cmp.Or(err, n.Start())
	}
	for _, n := range c.Nodes {
		if err == nil {
			err = n.AwaitReady()
		}
	}
	if err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// freeAddress has a port below the range for outgoing connections, which could otherwise take it during a restart. It is
// above those of the tests in Python, which run at the same time.
func freeAddress() string {
	for {
		address := fmt.Sprint("127.0.0.1:", 31100+rand.N(1600))
		if _, isGiven := givenAddresses.LoadOrStore(address, true); isGiven {
			continue
		}
		if listener, err := net.Listen("tcp", address); err == nil {
			listener.Close()
			return address
		}
	}
}

// givenAddresses contains the results of freeAddress, on which their nodes may not listen yet.
var givenAddresses sync.Map

// URL returns the addresses of all nodes.
func (c *Cluster) URL() string {
	var addresses []string
	for _, n := range c.Nodes {
		addresses = append(addresses, n.Address)
	}
	return strings.Join(addresses, ",")
}

// Close kills the nodes, and deletes their data.
func (c *Cluster) Close() {
	for _, n := range c.Nodes {
		n.Kill()
	}
	os.RemoveAll(c.dir)
}

// Start starts a node that is not running.
func (n *Node) Start() error {
	log, err := os.Create(n.dir + ".log")
	if err != nil {
		return err
	}
	defer log.Close()
	process := exec.Command(program(), n.args...)
	process.Stdout, process.Stderr = log, log
	// Variables could change the settings of the server.
	process.Env = []string{}
	if err := process.Start(); err != nil {
		return fmt.Errorf("%w; run make run once, or set RUSHKV_BIN to the directory of the server", err)
	}
	n.process = process
	return nil
}

// AwaitReady waits until the node serves.
func (n *Node) AwaitReady() error {
	direct := http.Client{Timeout: 5 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	for started := time.Now(); time.Since(started) < startTimeout; time.Sleep(50 * time.Millisecond) {
		if response, err := direct.Get("http://" + n.metrics + "/readyz"); err == nil {
			response.Body.Close()
			if response.StatusCode == http.StatusOK {
				return nil
			}
		}
	}
	log, _ := os.ReadFile(n.dir + ".log")
	return errors.New(n.Address + " is not ready:\n" + string(log))
}

// Kill ends the node like a crash.
func (n *Node) Kill() {
	if n.process != nil {
		// These only fail because the process has exited.
		_ = n.process.Process.Kill()
		_ = n.process.Wait()
		n.process = nil
	}
}

// Wipe deletes the data of a node that is not running.
func (n *Node) Wipe() error {
	return os.RemoveAll(n.dir)
}

// Recover turns the only node of a cluster, which is not running, into a new cluster that descends from it.
func (n *Node) Recover() error {
	report, plan := n.dir+".report", n.dir+".plan"
	for _, step := range []struct {
		output string
		args   []string
	}{
		{report, []string{"recover", "inspect", n.dir}},
		{plan, []string{"recover", "plan", "--rolled-back", report}},
		{os.DevNull, []string{"recover", "apply", "--yes", plan, n.dir}},
	} {
		var messages strings.Builder
		command := exec.Command(program(), step.args...)
		command.Env, command.Stderr = []string{}, &messages
		output, err := command.Output()
		if err != nil {
			return fmt.Errorf("%v: %w: %s", step.args, err, &messages)
		}
		if err := os.WriteFile(step.output, output, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// Pause stops the process, whose connections stay open.
func (n *Node) Pause() error {
	if err := n.process.Process.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	// On a busy machine, its threads can still answer a call after the signal was sent.
	for {
		if _, err := syscall.Wait4(n.process.Process.Pid, nil, syscall.WUNTRACED, nil); err != syscall.EINTR {
			return err
		}
	}
}

// Resume ends a pause.
func (n *Node) Resume() error {
	return n.process.Process.Signal(syscall.SIGCONT)
}
