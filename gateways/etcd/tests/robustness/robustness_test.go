// Package robustness runs the traffic and the checker of etcd's robustness tests on three gateways, which it kills and pauses.
// tests/system/python/test_etcd_gateway.py does the same to the nodes meanwhile.
package robustness

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"
	"golang.org/x/time/rate"

	"github.com/rushkv/rushkv/clients/go/rushkvtest"

	"github.com/rushkv/rushkv/gateways/etcd/tests/rig"
)

var (
	duration = flag.Duration("duration", 0, "how long to start further histories, after one of each traffic")
	cluster  = flag.String("cluster", "", "the URL of the cluster; by default, the test starts a node")
)

const (
	faultsPerHistory = 4
	// historyTimeout is shorter than the context of a history, after whose end etcd's watchers would spin until the memory is full.
	historyTimeout = 2 * rig.Patience
)

var workloads = []struct {
	name string
	traffic.Traffic
}{
	{"leases", traffic.EtcdPutDeleteLease},
	{"kubernetes", traffic.Kubernetes},
	{"deletes", traffic.EtcdDelete},
}

func TestHistoriesAreCorrect(t *testing.T) {
	// With etcd's 200 ms, each pause would leave dozens of unknown outcomes, and the checker could not finish.
	traffic.RequestTimeout = 30 * time.Second
	url := *cluster
	if url == "" {
		url = rushkvtest.Start(t)
	}
	started := time.Now()
	for number := 0; !t.Failed() && (number < len(workloads) || time.Since(started) < *duration); number++ {
		workload := workloads[number%len(workloads)]
		namespace := fmt.Sprint(workload.name, "-", number, "-", started.Unix())
		t.Run(namespace, func(t *testing.T) { checkHistory(t, url, namespace, workload.Traffic) })
	}
}

func checkHistory(t *testing.T, url, namespace string, workload traffic.Traffic) {
	ctx := rig.Context(t)
	logger := zaptest.NewLogger(t, zaptest.Level(zap.ErrorLevel))
	var gateways []*rig.Server
	var endpoints []string
	for range 3 {
		gateway := rig.Gateway(t, url, "--namespace="+namespace, "--watch-progress-notify-interval=100ms")
		gateways = append(gateways, gateway)
		endpoints = append(endpoints, gateway.Address)
	}
	defer time.AfterFunc(historyTimeout, func() { abort(gateways) }).Stop()
	clients := client.NewSet(identity.NewIDProvider(), time.Now())
	defer clients.Close()
	last := rig.Must(clients.NewClient(endpoints))
	rig.Await(t, "a gateway serves", func() bool {
		_, err := last.Get(ctx, "key")
		return err == nil
	})
	commits := record(t, url, namespace)

	lastRevision := make(chan int64, 1)
	watched := make(chan error, 1)
	go func() {
		watched <- client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: logger, Endpoints: endpoints, MaxRevisionChan: lastRevision, ClientSet: clients,
		})
	}()
	stop := startTraffic(ctx, t, workload, endpoints, clients)
	for range faultsPerHistory {
		disturb(gateways[rand.N(len(gateways))])
	}
	stop()

	var revision int64
	rig.Await(t, "the last put succeeds", func() bool {
		response, err := last.Put(ctx, "last", fmt.Sprint(clients.IdentityProvider().NewRequestID()))
		if err == nil {
			revision = response.Header.Revision
		}
		return err == nil
	})
	lastRevision <- revision
	require.NoError(t, <-watched)

	reports := clients.Reports()
	persisted := commits.requests(reports, revision)
	config := validate.Config{ExpectRevisionUnique: workload.ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(logger, config, reports, persisted, rig.Patience)
	require.NoError(t, result.Error())
	// The checker also reports no error if it has skipped these.
	require.Equal(t, validate.Success, result.Watch.Status)
	require.Equal(t, validate.Success, result.Serializable.Status)
	calls := traffic.CalculateStats(reports, 0, time.Since(clients.BaseTime()))
	t.Logf("%d revisions, %d successful calls, %d failed calls", revision, calls.Successes, calls.Failures)
}

// abort ends the process with the stacks of the gateways and of the test.
func abort(gateways []*rig.Server) {
	for _, gateway := range gateways {
		fmt.Fprintf(os.Stderr, "log of %s:\n%s\n", gateway.Address, gateway.Dump())
	}
	debug.SetTraceback("all")
	panic("the history has not ended in time")
}

// startTraffic returns the function that stops it.
func startTraffic(ctx context.Context, t *testing.T, workload traffic.Traffic, endpoints []string, clients *client.ClientSet) func() {
	var loops sync.WaitGroup
	finish := make(chan struct{})
	profile := traffic.KeyValueHigh
	limiter := rate.NewLimiter(rate.Limit(profile.MaximalQPS), profile.BurstableQPS)
	keys := traffic.NewKeyStore(10, "key")
	objects := traffic.NewKubernetesStorage()
	require.NoError(t, traffic.SimulateKeyValueTraffic(ctx, &loops, &profile, endpoints, clients, workload, traffic.RunTrafficLoopParam{
		QPSLimiter:                         limiter,
		IDs:                                clients.IdentityProvider(),
		LeaseIDStorage:                     identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(profile.MaxNonUniqueRequestConcurrency),
		KeyStore:                           keys,
		Storage:                            objects,
		Finish:                             finish,
	}))
	require.NoError(t, traffic.SimulateWatchTraffic(ctx, &loops, &traffic.WatchDefault, endpoints, clients, workload, traffic.RunWatchLoopParam{
		Config:     traffic.WatchDefault,
		QPSLimiter: limiter,
		KeyStore:   keys,
		Storage:    objects,
		Finish:     finish,
		Logger:     zap.NewNop(),
	}))
	compaction := traffic.RunCompactLoopParam{Period: traffic.CompactionDefault.Period, Finish: finish}
	require.NoError(t, traffic.SimulateCompactionTraffic(ctx, &loops, &traffic.CompactionDefault, endpoints, clients, workload, compaction))
	return func() {
		close(finish)
		loops.Wait()
	}
}

// disturb chooses random times, because no instant is special.
func disturb(gateway *rig.Server) {
	time.Sleep(rand.N(2 * time.Second))
	if rand.N(2) == 0 {
		gateway.Kill()
		time.Sleep(rand.N(time.Second))
		gateway.Restart()
		return
	}
	gateway.Signal(syscall.SIGSTOP)
	// Some pauses outlast a ticket, and the delay of a sweep.
	time.Sleep(rand.N(3 * time.Second))
	gateway.Signal(syscall.SIGCONT)
}
