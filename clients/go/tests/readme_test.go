package tests

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// The first block of the page is a program. The others run at the end of its main function.
func TestTheExamplesOfTheReadmeRun(t *testing.T) {
	cluster := startCluster(t, 1)
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(string(must(os.ReadFile("../README.md"))), -1)
	program := strings.Replace(strings.TrimSuffix(blocks[0][1], "}\n"), "import (", "import (\n\"errors\"\n\"strconv\"", 1)
	for _, block := range blocks[1:] {
		program += "{\n" + block[1] + "}\n"
	}
	path := filepath.Join(t.TempDir(), "main.go")
	wantError(t, os.WriteFile(path, []byte(program+"}\n"), 0o644), nil)

	command := exec.CommandContext(t.Context(), "go", "run", path)
	command.Env = append(os.Environ(), "RUSHKV_URL="+cluster.URL())
	if output, err := command.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, output)
	}
}
