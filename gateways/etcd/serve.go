package main

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"log/slog"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"

	"github.com/coreos/go-systemd/v22/daemon"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
	"github.com/rushkv/rushkv/gateways/etcd/internal/config"
	"github.com/rushkv/rushkv/gateways/etcd/internal/login"
	"github.com/rushkv/rushkv/gateways/etcd/internal/namespace"
	"github.com/rushkv/rushkv/gateways/etcd/internal/server"
)

func serve(ctx context.Context, settings *config.Config, client *rushkv.Client) error {
	clients, clientURLs, err := listen(settings, settings.ListenClientURLs)
	if err != nil {
		return err
	}
	metricsListeners, _, err := listen(settings, settings.ListenMetricsURLs)
	if err != nil {
		return err
	}
	member := namespace.Member{Name: settings.Name, URLs: settings.AdvertiseClientURLs, Network: network()}
	if len(member.URLs) == 0 {
		member.URLs = clientURLs
	}
	member.ID = idOf(member.Name, member.URLs)
	keptTime, keptRevisions, err := settings.Retention()
	if err != nil {
		return err
	}
	go paceCollector(ctx)
	memory := budget.New()
	metrics := server.NewMetrics(settings.Namespace)

	// The namespace outlasts the signal, so that the running calls can finish.
	namespaceCtx, closeNamespace := context.WithCancel(context.Background())
	var tasks sync.WaitGroup
	defer tasks.Wait()
	defer closeNamespace()
	logins := login.New(namespaceCtx, client, settings.RushKVURL, settings.Namespace)
	supervisor := namespace.NewSupervisor(namespaceCtx, client, namespace.Config{
		Name:       settings.Namespace,
		QuotaBytes: settings.QuotaBytes,
		Compaction: namespace.Compaction{Time: keptTime, Revisions: keptRevisions},
		Member:     member,
		Budget:     memory,
		OnConflict: metrics.Conflicts.Inc,
		OnCommit:   metrics.ObserveCommit,
		Serving:    ctx,
	})
	if _, err := supervisor.Current(); errors.Is(err, rushkv.ErrAccessDenied) {
		return err
	}
	tasks.Go(func() { supervisor.Run(namespaceCtx) })
	if _, err := supervisor.Current(); err == nil {
		if err := checkLogins(ctx, settings, clients, logins); err != nil {
			return err
		}
	}

	slog.Info("listening for clients", "urls", clientURLs)
	// Without systemd, there is nobody to notify.
	_, _ = daemon.SdNotify(false, daemon.SdNotifyReady)
	return server.Serve(ctx, server.Config{
		Clients:          clients,
		Metrics:          metricsListeners,
		AdvertisedHosts:  hostsOf(settings.AdvertiseClientURLs),
		Logins:           logins,
		ClusterID:        idOf(settings.Namespace),
		MemberID:         member.ID,
		QuotaBytes:       settings.QuotaBytes,
		ProgressInterval: settings.ProgressInterval,
		Budget:           memory,
	}, supervisor, metrics)
}

// listen also returns the URLs with their real ports, which differ from a port of 0.
func listen(settings *config.Config, urls []string) (listeners []server.Listener, bound []string, err error) {
	for _, text := range urls {
		address, err := config.ParseURL(text)
		if err != nil {
			return nil, nil, err
		}
		listener := server.Listener{IsLoopback: config.IsLoopback(address.Hostname()), NeedsLogin: settings.NeedsLogin(address.Hostname())}
		if address.Scheme == "https" {
			if listener.TLS, err = settings.TLS(); err != nil {
				return nil, nil, invalidError{err}
			}
		}
		host := address.Hostname()
		// This name needs no certificates, so DNS must not decide where it leads.
		if strings.EqualFold(host, "localhost") {
			host = "127.0.0.1"
		}
		if listener.Listener, err = net.Listen("tcp", net.JoinHostPort(host, address.Port())); err != nil {
			return nil, nil, fmt.Errorf("%w; each gateway needs its own listen-client-urls and listen-metrics-urls", err)
		}
		_, port, _ := net.SplitHostPort(listener.Addr().String())
		listeners = append(listeners, listener)
		bound = append(bound, address.Scheme+"://"+net.JoinHostPort(address.Hostname(), port))
	}
	return listeners, bound, nil
}

// checkLogins refuses settings with which no client could get in.
func checkLogins(ctx context.Context, settings *config.Config, clients []server.Listener, logins *login.Logins) error {
	for _, listener := range clients {
		if !listener.NeedsLogin || listener.TLS != nil && settings.TrustedCAFile != "" {
			continue
		}
		if areEnabled, err := logins.AreEnabled(ctx); err == nil && !areEnabled {
			const text = "the clients at %s have to log in, but the cluster has no users; secure it, set trusted-ca-file, or set insecure without require-login"
			return invalidError{fmt.Errorf(text, listener.Addr())}
		}
	}
	return nil
}

// hostsOf takes URLs that have been checked.
func hostsOf(urls []string) (hosts []string) {
	for _, text := range urls {
		if address, err := config.ParseURL(text); err == nil {
			hosts = append(hosts, address.Hostname())
		}
	}
	return hosts
}

// network names the network namespace of this process on this machine, or is empty if Linux does not tell.
func network() string {
	boot, bootErr := os.ReadFile("/proc/sys/kernel/random/boot_id")
	inode, inodeErr := os.Readlink("/proc/self/ns/net")
	if bootErr != nil || inodeErr != nil {
		return ""
	}
	// Clones of a running virtual machine differ only in their names.
	host, _ := os.Hostname()
	return strconv.FormatUint(idOf(string(boot), inode, host), 16)
}

// idOf is the same at each start, and after a restore.
func idOf(parts ...any) uint64 {
	hash := fnv.New64a()
	fmt.Fprintln(hash, parts...)
	return hash.Sum64()
}
