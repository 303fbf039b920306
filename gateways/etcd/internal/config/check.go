package config

import (
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// validName excludes braces, which would end the tag, and keeps the keys in RushKV below their limit.
var validName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)

func (c *Config) check() error {
	_, _, compactionErr := c.Retention()
	switch {
	case !validName.MatchString(c.Namespace):
		return fmt.Errorf("namespace is %q; use 1 to 63 letters, digits, dots, hyphens and underscores, starting with a letter or a digit", c.Namespace)
	case c.QuotaBytes <= 0:
		return fmt.Errorf("quota-backend-bytes is %d; use a positive number", c.QuotaBytes)
	case c.ProgressInterval < 100*time.Millisecond:
		return fmt.Errorf("watch-progress-notify-interval is %v; use at least 100ms", c.ProgressInterval)
	case c.AboveRevision < 0 || c.AboveRevision > 1<<60:
		return fmt.Errorf("above-revision is %d; use the revision that etcdctl endpoint status has shown", c.AboveRevision)
	case compactionErr != nil:
		return compactionErr
	case c.ClientCertAuth && c.TrustedCAFile == "":
		return errors.New("client-cert-auth is set, but trusted-ca-file is not; name the authority of the clients")
	case len(c.ListenClientURLs) == 0:
		return errors.New("listen-client-urls is empty; use a URL such as http://localhost:2379")
	}
	return c.checkURLs()
}

func (c *Config) checkURLs() error {
	for _, text := range c.AdvertiseClientURLs {
		if _, err := ParseURL(text); err != nil {
			return err
		}
	}
	for _, text := range slices.Concat(c.ListenClientURLs, c.ListenMetricsURLs) {
		address, err := ParseURL(text)
		if err != nil {
			return err
		}
		if address.Scheme == "https" && (c.CertFile == "" || c.KeyFile == "") {
			return fmt.Errorf("%s needs cert-file and key-file", text)
		}
		if slices.Contains(c.ListenClientURLs, text) {
			if err := c.checkClientURL(address); err != nil {
				return err
			}
		}
	}
	usesTLS := slices.ContainsFunc(c.ListenClientURLs, func(text string) bool { return strings.HasPrefix(text, "https:") })
	if c.TrustedCAFile != "" && !usesTLS {
		return errors.New("trusted-ca-file is set, but no URL in listen-client-urls uses it; start them with https://")
	}
	return nil
}

func (c *Config) checkClientURL(address *url.URL) error {
	if address.Scheme != "https" && !c.Insecure && !IsLoopback(address.Hostname()) {
		return fmt.Errorf("%s has no TLS, but is not on loopback; use https with cert-file and key-file, or set insecure", address)
	}
	if ip, err := netip.ParseAddr(address.Hostname()); err == nil && ip.IsUnspecified() && len(c.AdvertiseClientURLs) == 0 {
		return fmt.Errorf("clients can't connect to %s; set advertise-client-urls to an address of this machine", address)
	}
	return nil
}

// ParseURL accepts the URL of a socket.
func ParseURL(text string) (*url.URL, error) {
	address, err := url.Parse(text)
	if err != nil || address.Hostname() == "" || address.Port() == "" ||
		!slices.Contains([]string{"http://" + address.Host, "https://" + address.Host}, strings.TrimSuffix(text, "/")) {
		return nil, fmt.Errorf("the URL %q is invalid; use http://HOST:PORT or https://HOST:PORT", text)
	}
	return address, nil
}

// IsLoopback reports whether a host can only mean this machine.
func IsLoopback(host string) bool {
	ip, err := netip.ParseAddr(strings.Trim(host, "[]"))
	return strings.EqualFold(host, "localhost") || err == nil && ip.IsLoopback()
}

// NeedsLogin reports whether the clients at a host have to log in, unless they have a certificate.
func (c *Config) NeedsLogin(host string) bool {
	return c.RequireLogin || !c.Insecure && !IsLoopback(host)
}

// IsLocalURL reports whether a URL leads somewhere else on each machine.
func IsLocalURL(text string) bool {
	address, err := ParseURL(text)
	if err != nil {
		return true
	}
	if ip, err := netip.ParseAddr(address.Hostname()); err == nil {
		return ip.IsLoopback() || ip.Unmap().IsUnspecified()
	}
	return localName.MatchString(address.Hostname())
}

// localName has the names that resolvers and the usual hosts files give to loopback addresses, and their short forms.
var localName = regexp.MustCompile(`(?i)^((.*\.)?localhost[46]?(\.localdomain[46]?)?|ip6-localhost|ip6-loopback|127(\.\d+){0,2}|0)\.?$`)

// Retention returns what automatic compaction keeps. At most one result is not 0.
func (c *Config) Retention() (keptTime time.Duration, keptRevisions int64, err error) {
	text := c.compactionRetention
	switch strings.ToLower(c.compactionMode) {
	case "revision":
		number, err := strconv.ParseUint(text, 10, 63)
		if err != nil {
			return 0, 0, fmt.Errorf("auto-compaction-retention is %q; use a number of revisions, such as 1000", text)
		}
		return 0, int64(number), nil
	case "periodic":
		// As in etcd, a plain number means hours.
		if keptTime, err = parseTimeOfEtcd(text, time.Hour); err != nil || keptTime != 0 && keptTime < time.Second {
			return 0, 0, fmt.Errorf("auto-compaction-retention is %q; use a time of at least 1s, such as 1h or 7d", text)
		}
		return keptTime, 0, nil
	}
	return 0, 0, fmt.Errorf("auto-compaction-mode is %q; use periodic or revision", c.compactionMode)
}
