package tests

import (
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

// proxy is a Unix socket, so its clients connect to no other address.
type proxy struct {
	url string

	mu          sync.Mutex
	target      string
	connections []net.Conn
	// isDropped belongs to the present connections.
	isDropped *atomic.Bool
}

func startProxy(t *testing.T, target string) *proxy {
	listener := must(net.Listen("unix", t.TempDir()+"/s"))
	p := &proxy{url: "unix:" + listener.Addr().String(), target: target, isDropped: new(atomic.Bool)}
	t.Cleanup(func() {
		listener.Close()
		p.redirect("")
	})
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			p.connect(client)
		}
	}()
	return p
}

func (p *proxy) connect(client net.Conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	server, err := net.Dial("tcp", p.target)
	if err != nil {
		client.Close()
		return
	}
	p.connections = append(p.connections, client, server)
	go io.Copy(droppingWriter{client, p.isDropped}, server)
	go io.Copy(droppingWriter{server, p.isDropped}, client)
}

type droppingWriter struct {
	to        io.Writer
	isDropped *atomic.Bool
}

func (w droppingWriter) Write(data []byte) (int, error) {
	if w.isDropped.Load() {
		return len(data), nil
	}
	return w.to.Write(data)
}

// redirect also closes all connections.
func (p *proxy) redirect(target string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.target = target
	for _, connection := range p.connections {
		connection.Close()
	}
}

// dropConnections loses all further data of the present connections, as a firewall does that has forgotten them.
func (p *proxy) dropConnections() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isDropped.Store(true)
	p.isDropped = new(atomic.Bool)
}

func TestASilentConnectionIsReplacedAfterOneCall(t *testing.T) {
	p := startProxy(t, startCluster(t, 1).URL())
	kv := connect(t, p.url, patience)
	must(kv.Put(t.Context(), "k", ""))
	p.dropConnections()
	wantError(t, errOf(kv.Get(within(t, time.Second), "k")), rushkv.ErrUnavailable)
	// Keepalive pings would take 15 seconds.
	wantError(t, errOf(kv.Get(within(t, 10*time.Second), "k")), nil)
}

func TestShortVisitsOfAnotherClusterDoNotAddUp(t *testing.T) {
	own, other := startCluster(t, 1), startCluster(t, 1)
	p := startProxy(t, own.URL())
	kv := connect(t, p.url, patience)
	for range 2 {
		p.redirect(own.URL())
		must(kv.Put(t.Context(), "k", ""))
		time.Sleep(3 * time.Second)
		must(kv.Put(t.Context(), "k", ""))
		p.redirect(other.URL())
		if _, err := kv.Put(within(t, 1500*time.Millisecond), "k", ""); err == nil {
			t.Fatal("the other cluster has taken a write")
		}
	}
}

func TestAWatchOutlastsAnotherServerAtItsAddress(t *testing.T) {
	cluster := startCluster(t, 1)
	listener, other := must(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
	go other.Serve(listener)
	defer other.Stop()
	p := startProxy(t, cluster.URL())
	kv := connect(t, p.url, 5*time.Second)
	watcher := must(kv.Watch(t.Context(), rushkv.Keys{}, rushkv.WithSynced()))
	if event := must(watcher.Next(t.Context())); event.Kind != rushkv.EventSynced {
		t.Fatalf("got %+v", event)
	}

	p.redirect(listener.Addr().String())
	wantError(t, errOf(watcher.Next(t.Context())), rushkv.ErrUnavailable)
	must(connect(t, cluster.URL(), patience).Put(t.Context(), "k", ""))
	p.redirect(cluster.URL())
	await(t, "the event arrives", func() bool {
		event, err := watcher.Next(t.Context())
		if err != nil && !errors.Is(err, rushkv.ErrUnavailable) {
			t.Fatal(err)
		}
		return event.Key == "k"
	})
}
