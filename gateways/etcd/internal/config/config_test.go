package config

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
)

func load(t *testing.T, file, args string) (*Config, error) {
	path := filepath.Join(t.TempDir(), "settings.toml")
	if err := os.WriteFile(path, []byte(file), 0o600); err != nil {
		t.Fatal(err)
	}
	flags := pflag.NewFlagSet("test", pflag.ContinueOnError)
	c := Define(flags)
	if err := flags.Parse(append(strings.Fields(args), "--config-file", path)); err != nil {
		t.Fatal(err)
	}
	return c, c.Complete(flags)
}

func TestFlagsOverrideTheFile(t *testing.T) {
	const file = `namespace = "file"
listen-client-urls = ["http://127.0.0.1:1", "http://[::1]:2"]
quota-backend-bytes = 8_000_000_000
auto-compaction-retention = 2`
	c, err := load(t, file, "--namespace flag")
	if err != nil {
		t.Fatal(err)
	}
	kept, _, _ := c.Retention()
	hasURLs := slices.Equal(c.ListenClientURLs, []string{"http://127.0.0.1:1", "http://[::1]:2"})
	if c.Namespace != "flag" || !hasURLs || c.QuotaBytes != 8e9 || kept != 2*time.Hour {
		t.Errorf("got %+v", c)
	}
}

func TestEachErrorNamesItsFix(t *testing.T) {
	const certificate = " --cert-file c --key-file k"
	for _, test := range []struct{ file, args, want string }{
		{"", "--listen-client-urls http://10.0.0.1:2379", "or set insecure"},
		{"", "--listen-client-urls http://localhost.example.org:2379", "or set insecure"},
		{"", "--listen-client-urls https://10.0.0.1:1,http://10.0.0.1:2 --trusted-ca-file a" + certificate, "or set insecure"},
		{"", "--listen-client-urls https://localhost:2379", "needs cert-file and key-file"},
		{"", "--listen-client-urls http://0.0.0.0:2379 --insecure", "set advertise-client-urls"},
		{"", "--listen-client-urls http://:2379", "use http://HOST:PORT"},
		{"", "--listen-client-urls localhost:2379", "use http://HOST:PORT"},
		{"", "--client-cert-auth", "trusted-ca-file is not"},
		{"", "--trusted-ca-file a", "start them with https://"},
		{"", "--namespace a}b", "use 1 to 63 letters"},
		{"", "--rushkv-url rushkv://secret@localhost:8080", "put it into the file"},
		{"", "--auto-compaction-mode revision --auto-compaction-retention 1h", "use a number of revisions"},
		{"", "--auto-compaction-retention 1M", "such as 1h"},
		{"quota-backend-bytes = '1,5GB'", "", "such as 8GiB"},
		{"key-file = '~/key'", "", "use the full path"},
		{"data-dir = 'x'", "", `there is no setting "data-dir"`},
		{"insecure = 'maybe'", "", "insecure"},
		{"\nname = ", "", "line 2"},
	} {
		if _, err := load(t, test.file, test.args); err == nil || !strings.Contains(err.Error(), test.want) {
			t.Errorf("%q with %q: got %v, want %q", test.file, test.args, err, test.want)
		}
	}
}
