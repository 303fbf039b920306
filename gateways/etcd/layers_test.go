package main

import (
	"go/build"
	"os"
	"slices"
	"strings"
	"testing"
)

const (
	internal = "github.com/rushkv/rushkv/gateways/etcd/internal/"
	library  = "github.com/rushkv/rushkv/clients/go"
)

// layers lists the packages from the lowest to the highest. Those before namespace are pure.
var layers = []string{"layout", "budget", "config", "mvcc", "watch", "namespace", "login", "server"}

func TestPackagesOnlyImportLowerOnes(t *testing.T) {
	dirs, err := os.ReadDir("internal")
	if err != nil || len(dirs) != len(layers) {
		t.Fatalf("list each package in layers: %v", err)
	}
	for at, name := range layers {
		found, err := build.ImportDir("internal/"+name, 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, path := range found.Imports {
			if imported, isInternal := strings.CutPrefix(path, internal); isInternal && !slices.Contains(layers[:at], imported) {
				t.Errorf("%s imports the higher package %s", name, imported)
			}
			if at < slices.Index(layers, "namespace") && (path == library || path == "google.golang.org/grpc") {
				t.Errorf("%s is pure, but imports %s", name, path)
			}
		}
	}
}
