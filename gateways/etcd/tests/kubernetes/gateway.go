//go:build ignore

// The script beside this file adds it to a copy of Kubernetes' package testserver.
package testserver

import (
	"crypto/rand"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"testing"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
)

// startGateway returns the endpoints of an empty namespace. Without RUSHKV_ETCD, it returns those of etcd, to see which tests pass there.
func startGateway(t testing.TB, config *embed.Config, etcdURLs []string) []string {
	program := os.Getenv("RUSHKV_ETCD")
	if program == "" {
		return etcdURLs
	}
	ports, err := getAvailablePorts(1)
	if err != nil {
		t.Fatal(err)
	}
	url := "http://127.0.0.1:" + strconv.Itoa(ports[0])
	gateway := exec.Command(program, "--namespace="+rand.Text(), "--listen-client-urls="+url)
	if interval := config.WatchProgressNotifyInterval; interval > 0 {
		gateway.Args = append(gateway.Args, "--watch-progress-notify-interval="+interval.String())
	}
	if err := gateway.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		// These only fail because the process has exited.
		_ = gateway.Process.Kill()
		_ = gateway.Wait()
	})

	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(20 * time.Millisecond) {
		if response, err := http.Get(url + "/readyz"); err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK {
			return []string{url}
		}
	}
	t.Fatal("the gateway is not ready; does RUSHKV_URL name a running cluster?")
	return nil
}
