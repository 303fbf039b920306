package keyhash

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

func TestHashesAreThoseOfTheVectorsForAllLibraries(t *testing.T) {
	vectors, err := os.ReadFile("../../../vectors/hashes.txt")
	if err != nil {
		t.Fatal(err)
	}
	for _, line := range strings.Split(strings.TrimSpace(string(vectors)), "\n")[1:] {
		want, key, _ := strings.Cut(line, " ")
		if got := fmt.Sprintf("%016x", Of([]byte(key))); got != want {
			t.Errorf("the hash of %q is %s, want %s", key, got, want)
		}
	}
}
