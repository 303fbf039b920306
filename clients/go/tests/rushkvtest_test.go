package tests

import (
	"bufio"
	"fmt"
	"net"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"
	"github.com/rushkv/rushkv/clients/go/rushkvtest"
)

func TestEachTestGetsAnEmptyNodeOfItsOwn(t *testing.T) {
	t.Setenv("RUSHKV__ADDR", "192.0.2.1:1")
	first := rushkvtest.NewClient(t)
	second := rushkvtest.NewClient(t, "cluster.partitions=2")
	must(first.Put(t.Context(), "key", "1"))
	_, err := second.Get(t.Context(), "key")
	wantError(t, err, rushkv.ErrNotFound)
}

func TestANodeEndsWithTestsThatAreKilled(t *testing.T) {
	if os.Getenv("IS_KILLED") != "" {
		fmt.Println(rushkvtest.Start(t))
		time.Sleep(time.Hour)
	}
	tests := exec.CommandContext(t.Context(), os.Args[0], "-test.run", t.Name())
	tests.Env = append(os.Environ(), "IS_KILLED=1")
	output := must(tests.StdoutPipe())
	wantError(t, tests.Start(), nil)
	address := strings.TrimSpace(must(bufio.NewReader(output).ReadString('\n')))
	must(net.Dial("tcp", address)).Close()
	wantError(t, tests.Process.Kill(), nil)
	_ = tests.Wait()
	for started := time.Now(); time.Since(started) < time.Minute; time.Sleep(10 * time.Millisecond) {
		connection, err := net.Dial("tcp", address)
		if err != nil {
			return
		}
		connection.Close()
	}
	t.Fatal("the node is still running")
}
