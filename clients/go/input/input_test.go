package input

import (
	"strings"
	"testing"
)

func TestAPathWithStrayCharactersIsRefusedByName(t *testing.T) {
	for path, want := range map[string]string{
		"/etc/token\r": "carriage return", "/etc/\x1b[2J": "control character", "/etc/token\n": "control character",
		"/etc/token ": "white space", " /etc/token": "white space", "/etc/token\u00a0": "white space",
		`"/etc/token"`: "quote", "/etc/token'": "quote", "“/etc/token”": "quote",
		"~/token": "starts with ~", "$HOME/token": "starts with $",
	} {
		_, err := ReadFile(path)
		if err == nil || !strings.Contains(err.Error(), want) || Printable(err.Error()) != err.Error() {
			t.Errorf("%q: got %q, want %q", path, err, want)
		}
	}
	for _, path := range []string{"/my keys/it's $5~", "./~token", "Zoë", "\xff"} {
		if err := CheckPath(path); err != nil {
			t.Error(err)
		}
	}
}

func TestControlCodesBecomeText(t *testing.T) {
	if got, want := Printable("Zoë's \"a\"\x1b[2J\n\u009b\u202e"), `Zoë's "a"\x1b[2J\n\u009b\u202e`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
