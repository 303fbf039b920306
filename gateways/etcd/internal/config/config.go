// Package config reads and checks the settings. Each is a flag, and a key of the same name in the TOML file. Those that etcd has, too,
// have its names.
package config

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/pelletier/go-toml/v2"
	"github.com/spf13/pflag"

	"github.com/rushkv/rushkv/clients/go/input"
)

// Config contains the settings as they were given.
type Config struct {
	file string

	Namespace       string
	RushKVURL       string
	RushKVTokenFile string

	Name                string
	ListenClientURLs    []string
	AdvertiseClientURLs []string
	ListenMetricsURLs   []string

	CertFile, KeyFile, TrustedCAFile string
	ClientCertAuth                   bool
	RequireLogin                     bool
	Insecure                         bool

	QuotaBytes          int64
	compactionMode      string
	compactionRetention string
	ProgressInterval    time.Duration

	// AboveRevision is only for adopt.
	AboveRevision int64
}

// Define adds the flags, and returns the settings that they fill.
func Define(flags *pflag.FlagSet) *Config {
	c := &Config{
		Namespace:           "default",
		ListenClientURLs:    []string{"http://localhost:2379"},
		QuotaBytes:          2 << 30,
		compactionMode:      "periodic",
		compactionRetention: "0",
		ProgressInterval:    10 * time.Minute,
	}
	flags.SortFlags = false
	flags.Var(pathValue(&c.file), "config-file", "Read the settings from this TOML `file`, whose keys are the names of these flags")
	flags.Var(wordValue(&c.Namespace), "namespace", "Serve the etcd with this `name`; its keys in RushKV start with etcd/{NAME}/")
	flags.Var(wordValue(&c.RushKVURL), "rushkv-url", "Connect to this cluster; only in the file, the `URL` can have a token (default $RUSHKV_URL, or localhost:8080)")
	flags.Var(pathValue(&c.RushKVTokenFile), "rushkv-token-file", "Read the token for RushKV from this `file`")

	flags.Var(wordValue(&c.Name), "name", "Appear under this `name` in the list of members (default: the host name)")
	flags.Var(urlsValue(&c.ListenClientURLs), "listen-client-urls", "Serve clients at these `URLs`")
	flags.Var(urlsValue(&c.AdvertiseClientURLs), "advertise-client-urls", "Tell clients to use these `URLs` (default: those that serve them)")
	flags.Var(urlsValue(&c.ListenMetricsURLs), "listen-metrics-urls", "Also serve /metrics and the health checks at these `URLs`")

	flags.Var(pathValue(&c.CertFile), "cert-file", "Use the certificate in this `file` for https URLs")
	flags.Var(pathValue(&c.KeyFile), "key-file", "Use the private key in this `file`")
	flags.Var(pathValue(&c.TrustedCAFile), "trusted-ca-file", "Require client certificates from the authorities in this `file`")
	defineSwitch(flags, &c.ClientCertAuth, "client-cert-auth", "Require client certificates; trusted-ca-file implies this, unless require-login is set")
	defineSwitch(flags, &c.RequireLogin, "require-login", "Make each client without a certificate log in as a user of RushKV, also on loopback")
	defineSwitch(flags, &c.Insecure, "insecure", "Serve clients beyond loopback without TLS or a login, so that anyone can read and write")

	flags.Var(sizeValue(&c.QuotaBytes), "quota-backend-bytes", "Refuse puts and leases once the namespace has this `size`, such as 8GiB")
	flags.Var(wordValue(&c.compactionMode), "auto-compaction-mode", "Keep a time (periodic) or a number of revisions (revision) in this `mode`")
	flags.Var(wordValue(&c.compactionRetention), "auto-compaction-retention", "Keep this `amount`, such as 7d or 1000; a time without a unit is in hours, and 0 keeps all")
	flags.Var(timeValue(&c.ProgressInterval), "watch-progress-notify-interval", "Notify the idle watchers that ask for it after this `time`")
	flags.Int64Var(&c.AboveRevision, "above-revision", 0, "For adopt: continue above this `revision`, which clients have seen elsewhere")
	return c
}

// Complete reads the file, whose settings the parsed flags override, and checks all.
func (c *Config) Complete(flags *pflag.FlagSet) error {
	if strings.Contains(c.RushKVURL, "@") {
		return errors.New("--rushkv-url has a token, which other users of this machine can see; put it into the file or into RUSHKV_URL")
	}
	if c.file != "" {
		text, err := input.ReadFile(c.file)
		if err != nil {
			return fmt.Errorf("can't read config-file: %w", err)
		}
		if err := applyFile(text, flags); err != nil {
			return fmt.Errorf("%s: %w", c.file, err)
		}
	}
	if c.Name == "" {
		// The name is only for people.
		host, _ := os.Hostname()
		c.Name = cmp.Or(host, "default")
	}
	return c.check()
}

func applyFile(text []byte, flags *pflag.FlagSet) error {
	var settings map[string]any
	if err := toml.Unmarshal(text, &settings); err != nil {
		if malformed, ok := errors.AsType[*toml.DecodeError](err); ok {
			line, _ := malformed.Position()
			return fmt.Errorf("line %d: %w", line, err)
		}
		return err
	}
	for _, key := range slices.Sorted(maps.Keys(settings)) {
		flag := flags.Lookup(key)
		if flag == nil || slices.Contains([]string{"config-file", "help", "version"}, key) {
			return fmt.Errorf("there is no setting %q; --help lists all", key)
		}
		if flag.Changed {
			continue
		}
		if err := flag.Value.Set(textOf(settings[key])); err != nil {
			return fmt.Errorf("%s is %q: %w", key, textOf(settings[key]), err)
		}
	}
	return nil
}

// textOf returns a value of the file as it would be given to a flag.
func textOf(value any) string {
	if number, isFloat := value.(float64); isFloat {
		return strconv.FormatFloat(number, 'f', -1, 64)
	}
	list, isList := value.([]any)
	if !isList {
		return fmt.Sprint(value)
	}
	var texts []string
	for _, element := range list {
		texts = append(texts, textOf(element))
	}
	return strings.Join(texts, ",")
}
