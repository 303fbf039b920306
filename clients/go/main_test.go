package rushkv_test

import (
	"log"
	"os"
	"testing"

	"github.com/rushkv/rushkv/clients/go/internal/testcluster"
)

// TestMain starts the node that the examples connect to.
func TestMain(m *testing.M) {
	cluster, err := testcluster.Start(1)
	if err != nil {
		log.Fatal(err)
	}
	defer cluster.Close()
	os.Setenv("RUSHKV_URL", cluster.URL())
	os.Unsetenv("RUSHKV_TOKEN_FILE")
	m.Run()
}
