package main

import (
	"os"
	"path/filepath"
	"testing"
)

func TestTheStubsAreCurrent(t *testing.T) {
	t.Chdir("..")
	files, err := generate("../../../proto")
	if err != nil {
		t.Fatal(err)
	}
	for name, content := range files {
		if committed, _ := os.ReadFile(filepath.Join("..", name)); string(committed) != content {
			t.Errorf("%s is outdated; run make generate-go", name)
		}
	}
	if committed, _ := filepath.Glob("../rushkvv1/*.pb.go"); len(committed) != len(files) {
		t.Errorf("rushkvv1 has %d generated files, but only %d belong to proto/", len(committed), len(files))
	}
}
