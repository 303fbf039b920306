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
	"strings"
	"time"

	"github.com/pelletier/go-toml/v2"
	"github.com/spf13/pflag"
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
	Insecure                         bool

	QuotaBytes          int64
	compactionMode      string
	compactionRetention string
	ProgressInterval    time.Duration
}

// Define adds the flags, and returns the settings that they fill.
func Define(flags *pflag.FlagSet) *Config {
	c := &Config{}
	flags.SortFlags = false
	flags.StringVar(&c.file, "config-file", "", "Read the settings from this TOML `file`, whose keys are the names of these flags")
	flags.StringVar(&c.Namespace, "namespace", "default", "Serve the etcd with this `name`; its keys in RushKV start with etcd/{NAME}/")
	flags.StringVar(&c.RushKVURL, "rushkv-url", "", "Connect to this cluster; only in the file, the `URL` can have a token (default $RUSHKV_URL, or localhost:8080)")
	flags.StringVar(&c.RushKVTokenFile, "rushkv-token-file", "", "Read the token for RushKV from this `file`")

	flags.StringVar(&c.Name, "name", "", "Appear under this `name` in the list of members (default: the host name)")
	flags.StringSliceVar(&c.ListenClientURLs, "listen-client-urls", []string{"http://localhost:2379"}, "Serve clients at these `URLs`")
	flags.StringSliceVar(&c.AdvertiseClientURLs, "advertise-client-urls", nil, "Tell clients to use these `URLs` (default: those that serve them)")
	flags.StringSliceVar(&c.ListenMetricsURLs, "listen-metrics-urls", nil, "Also serve /metrics and the health checks at these `URLs`")

	flags.StringVar(&c.CertFile, "cert-file", "", "Use the certificate in this `file` for https URLs")
	flags.StringVar(&c.KeyFile, "key-file", "", "Use the private key in this `file`")
	flags.StringVar(&c.TrustedCAFile, "trusted-ca-file", "", "Require client certificates from the authorities in this `file`")
	flags.BoolVar(&c.ClientCertAuth, "client-cert-auth", false, "Require client certificates; trusted-ca-file implies this")
	flags.BoolVar(&c.Insecure, "insecure", false, "Serve clients beyond loopback without certificates, so that anyone can read and write")

	flags.Int64Var(&c.QuotaBytes, "quota-backend-bytes", 2<<30, "Refuse puts and leases once the namespace has this many `bytes`")
	flags.StringVar(&c.compactionMode, "auto-compaction-mode", "periodic", "Keep a time (periodic) or a number of revisions (revision) in this `mode`")
	flags.StringVar(&c.compactionRetention, "auto-compaction-retention", "0", "Keep this `amount`, such as 1h or 1000; 0 keeps all")
	flags.DurationVar(&c.ProgressInterval, "watch-progress-notify-interval", 10*time.Minute, "Notify the idle watchers that ask for it after this `time`")
	return c
}

// Complete reads the file, whose settings the parsed flags override, and checks all.
func (c *Config) Complete(flags *pflag.FlagSet) error {
	if strings.Contains(c.RushKVURL, "@") {
		return errors.New("--rushkv-url has a token, which other users of this machine can see; put it into the file or into RUSHKV_URL")
	}
	if c.file != "" {
		if err := readFile(c.file, flags); err != nil {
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

func readFile(path string, flags *pflag.FlagSet) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return errors.Unwrap(err)
	}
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
		if err := flags.Set(key, textOf(settings[key])); err != nil {
			return fmt.Errorf("%s is %q, but must have the type %s; --help describes it", key, textOf(settings[key]), flag.Value.Type())
		}
	}
	return nil
}

// textOf returns a value of the file as it would be given to a flag.
func textOf(value any) string {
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
