package client_test

import (
	"fmt"
	"log"
	"testing"

	"github.com/rushkv/rushkv/clients/go/client"
	"github.com/rushkv/rushkv/clients/go/internal/testcluster"
)

var address string

func TestMain(m *testing.M) {
	cluster, err := testcluster.Start(1)
	if err != nil {
		log.Fatal(err)
	}
	defer cluster.Close()
	address = cluster.URL()
	m.Run()
}

func Example() {
	kv, err := client.NewRushKVClient(address)
	if err != nil {
		log.Fatal(err)
	}
	defer kv.Close()

	if err := kv.Put("greeting", []byte("hello")); err != nil {
		log.Fatal(err)
	}
	value, err := kv.Get("greeting")
	fmt.Println(string(value), err)
	fmt.Println(kv.Delete("greeting"))
	fmt.Println(kv.Delete("greeting"))
	// Output:
	// hello <nil>
	// <nil>
	// key not found
}
