package config

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/binary"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf16"

	"github.com/spf13/pflag"
)

func TestFormsAreReadAsInTheVectorsForAllPrograms(t *testing.T) {
	vectors, err := os.ReadFile("../../../../clients/vectors/forms.txt")
	if err != nil {
		t.Fatal(err)
	}
	rows := regexp.MustCompile(`(?m)^(time|size|switch) "(.*)" (\S+)$`).FindAllStringSubmatch(string(vectors), -1)
	if len(rows) == 0 {
		t.Fatal("there are no vectors")
	}
	for _, row := range rows {
		kind, text, want := row[1], strings.ReplaceAll(row[2], `\r`, "\r"), row[3]
		flags := pflag.NewFlagSet("test", pflag.ContinueOnError)
		c := Define(flags)
		var got any
		switch kind {
		case "time":
			err = flags.Set("watch-progress-notify-interval", text)
			// etcd's parser takes these, and the check of the setting refuses them.
			if c.ProgressInterval != 0 && c.ProgressInterval < time.Millisecond {
				_, err = parseTime(text, time.Second)
			}
			got = c.ProgressInterval.Milliseconds()
		case "size":
			if err = flags.Set("quota-backend-bytes", text); c.QuotaBytes < 0 {
				_, err = parseSize(text)
			}
			got = c.QuotaBytes
		case "switch":
			err = flags.Set("insecure", text)
			got = c.Insecure
		}
		if err != nil {
			got = "invalid"
		}
		if fmt.Sprint(got) != want {
			t.Errorf("the %s %q is read as %v, want %s", kind, text, got, want)
		}
	}
}

func TestWhatEtcdAcceptsKeepsItsMeaning(t *testing.T) {
	for text, want := range map[string]time.Duration{"2": 2 * time.Hour, " 2\r": 2 * time.Hour, "1.5": 90 * time.Minute, "+5m": 5 * time.Minute, "1d": 24 * time.Hour} {
		c, err := load(t, fmt.Sprintf("auto-compaction-retention = %q", text), "--quota-backend-bytes=0x400 --insecure=T")
		if kept, _, _ := c.Retention(); err != nil || kept != want || c.QuotaBytes != 1024 || !c.Insecure {
			t.Errorf("%q: got %+v, %v", text, c, err)
		}
	}
}

func TestEachDefaultCanBeTypedBack(t *testing.T) {
	flags := pflag.NewFlagSet("test", pflag.ContinueOnError)
	Define(flags)
	flags.VisitAll(func(flag *pflag.Flag) {
		if err := flag.Value.Set(flag.DefValue); err != nil || flag.Value.String() != flag.DefValue {
			t.Errorf("%s: %q is read as %q, %v", flag.Name, flag.DefValue, flag.Value, err)
		}
	})
}

var editors = map[string]func(string) string{
	"CRLF":               func(text string) string { return strings.ReplaceAll(text, "\n", "\r\n") },
	"a byte order mark":  func(text string) string { return "\ufeff" + text },
	"blank lines":        func(text string) string { return "\n" + strings.ReplaceAll(text, "\n", "\n\n") },
	"trailing blanks":    func(text string) string { return strings.ReplaceAll(text, "\n", " \t\r\n") },
	"no last line break": strings.TrimSpace,
	"UTF-16": func(text string) string {
		encoded, _ := binary.Append(nil, binary.LittleEndian, utf16.Encode([]rune("\ufeff"+text)))
		return string(encoded)
	},
}

func TestFilesWorkAsEditorsSaveThem(t *testing.T) {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	certificate, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}
	const settings = `name = "Zoë "
listen-client-urls = "HTTPS://localhost:1, http://localhost:2/,"
quota-backend-bytes = 8e9
insecure = "off"
cert-file = '%[1]s'
key-file = '%[2]s'
trusted-ca-file = '%[1]s'
`
	for name, edit := range editors {
		t.Run(name, func(t *testing.T) {
			save := func(kind string, content []byte) string {
				path := filepath.Join(t.TempDir(), "file.pem")
				if err := os.WriteFile(path, []byte(edit(string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: content})))), 0o600); err != nil {
					t.Fatal(err)
				}
				return path
			}
			c, err := load(t, edit(fmt.Sprintf(settings, save("CERTIFICATE", certificate), save("PRIVATE KEY", private))), "")
			hasURLs := slices.Equal(c.ListenClientURLs, []string{"https://localhost:1", "http://localhost:2/"})
			if err != nil || c.Name != "Zoë" || !hasURLs || c.QuotaBytes != 8e9 || c.Insecure {
				t.Fatalf("got %+v, %v", c, err)
			}
			if _, err := c.TLS(); err != nil {
				t.Error(err)
			}
		})
	}
}
