//go:build unix

package rushkvtest

import (
	"context"
	"net"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/isolation/testdata/app"
)

func TestAClientWithoutAURLDoesNotReachTheClusterOfTheEnvironment(t *testing.T) {
	if os.Getenv("IS_CHILD") != "" {
		if app.Err != nil {
			t.Fatal(app.Err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		_, err := app.KV.Delete(ctx, "key")
		t.Log(err, os.Getenv("RUSHKV_URL"))
		return
	}
	cluster, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer cluster.Close()
	for _, variable := range []string{"RUSHKV_URL", "RUSHKV_SERVER"} {
		tests := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.run", t.Name())
		tests.Env = []string{"IS_CHILD=1", "GORACE=atexit_sleep_ms=0", variable + "=" + cluster.Addr().String()}
		if output, err := tests.CombinedOutput(); err != nil || !strings.Contains(string(output), "set-RUSHKV_URL") {
			t.Errorf("with %s: %v\n%s", variable, err, output)
		}
	}
	if err := cluster.SetDeadline(time.Now().Add(50 * time.Millisecond)); err != nil {
		t.Fatal(err)
	}
	if _, err := cluster.Accept(); err == nil {
		t.Error("the tests have connected to the cluster")
	}
}
