package rushkv

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"
)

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
