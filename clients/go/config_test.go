package rushkv

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/binary"
	"encoding/pem"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"unicode/utf16"
)

func TestFilesWorkAsEditorsSaveThem(t *testing.T) {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	certificate, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	inUTF16 := func(order binary.ByteOrder) func(string) string {
		return func(text string) string {
			encoded, _ := binary.Append(nil, order, utf16.Encode([]rune("\ufeff"+text)))
			return string(encoded)
		}
	}
	for name, edit := range map[string]func(string) string{
		"CRLF":               func(text string) string { return strings.ReplaceAll(text, "\n", "\r\n") },
		"a byte order mark":  func(text string) string { return "\ufeff" + text },
		"blank lines":        func(text string) string { return "\n" + strings.ReplaceAll(text, "\n", "\n\n") },
		"trailing blanks":    func(text string) string { return strings.ReplaceAll(text, "\n", " \t\r\n") },
		"no last line break": strings.TrimSpace,
		"UTF-16LE":           inUTF16(binary.LittleEndian),
		"UTF-16BE":           inUTF16(binary.BigEndian),
	} {
		save := func(text string) string {
			path := filepath.Join(t.TempDir(), "file")
			if err := os.WriteFile(path, []byte(edit(text)), 0o600); err != nil {
				t.Fatal(err)
			}
			return path
		}
		ca := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}))
		if _, err := (Config{URL: "db1", TokenFile: save("token\n"), CAFile: save(ca)}).resolve(); err != nil {
			t.Errorf("with %s: %v", name, err)
		}
	}
}

func TestVariablesAreTrimmedButPathsAreNot(t *testing.T) {
	for _, name := range []string{"RUSHKV_URL", "RUSHKV_TOKEN_FILE", "RUSHKV_CA_FILE"} {
		t.Setenv(name, " \r")
	}
	t.Setenv("RUSHKV_SERVER", " db1:1\r")
	if resolved, err := (Config{}).resolve(); err != nil || !slices.Equal(resolved.Addresses, []string{"db1:1"}) {
		t.Errorf("got %v, %v", resolved.Addresses, err)
	}
	t.Setenv("RUSHKV_CA_FILE", "ca.pem\r")
	if _, err := (Config{}).resolve(); err == nil || !strings.Contains(err.Error(), "carriage return") {
		t.Errorf("got %v", err)
	}
}

func TestNoFormatShowsAToken(t *testing.T) {
	const token = "opaque.token"
	for _, config := range []Config{{URL: "rushkv://" + token + "@db1"}, {URL: "rushkv://db1", Token: token}} {
		client, err := New(config)
		if err != nil {
			t.Fatal(err)
		}
		defer client.Close()
		for _, value := range []any{config, &config, struct{ Store Config }{config}, client, *client} {
			var out strings.Builder
			for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q", "%d"} {
				fmt.Fprintf(&out, verb, value)
			}
			slog.New(slog.NewJSONHandler(&out, nil)).Info("", "value", value)
			slog.New(slog.NewTextHandler(&out, nil)).Info("", "value", value)
			if strings.Contains(out.String(), token) {
				t.Errorf("%T shows the token: %s", value, &out)
			}
		}
	}
}
