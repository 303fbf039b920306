package rushkv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/rushkv/rushkv/clients/go/input"
	"github.com/rushkv/rushkv/clients/go/internal/address"
	"github.com/rushkv/rushkv/clients/go/internal/transport"
	"github.com/rushkv/rushkv/clients/go/internal/trust"
)

const defaultTimeout = 5 * time.Second

// Config contains the settings of a client. All are optional.
type Config struct {
	// URL is rushkv://TOKEN@host:port,host:port/?ca=HASH, as rushkvctl user add prints it. Without ca, the client trusts
	// the certificate authorities of the operating system. For a cluster without TLS, it is host:port,host:port, and for
	// the socket of a node unix:/path.
	//
	// If it is empty, the client reads the variables of rushkv-cli: RUSHKV_URL, or else RUSHKV_SERVER and
	// RUSHKV_CA_FILE, and RUSHKV_TOKEN_FILE. A blank variable counts as unset. Without these, it uses localhost:8080.
	URL string
	// Token identifies the user, instead of the token in the URL. It is only sent with TLS, or through a socket.
	Token string
	// TokenFile contains the token, unless Token is set. The client reads it again whenever a node rejects the token, so
	// you can replace it with another one of the same user while the program runs.
	TokenFile string
	// CAFile is a PEM file with the certificate authorities to trust, instead of the one in the URL. It turns TLS on.
	CAFile string
	// Timeout limits each call whose context has no deadline, including its retries. The default is 5 seconds.
	Timeout time.Duration
	// Logger receives retries, unavailable nodes, interrupted watches and lost locks. While all is well, it receives nothing. The
	// default is [slog.Default].
	Logger *slog.Logger
	// OnCall runs before each call that you make, and the function that it returns runs after it, with its error. Use it for traces
	// and metrics. Retries, renewals and the reads of a transaction are no calls of their own.
	OnCall func(ctx context.Context, call Call) (end func(error))
}

// Format prints the settings without the token, so that you can log them. Package fmt does not call it for an unexported field
// of another struct, or for the verbs %p and %w, and package gob encodes all fields. With TokenFile, none of these can show the token.
func (c Config) Format(f fmt.State, _ rune) {
	if c.Token != "" {
		c.Token = "***"
	}
	const layout = "{URL:%s Token:%s TokenFile:%s CAFile:%s Timeout:%v}"
	text := fmt.Sprintf(layout, address.HideUser(c.URL), c.Token, c.TokenFile, c.CAFile, c.Timeout)
	fmt.Fprint(f, input.Printable(address.Redact(text)))
}

// MarshalText returns the same text as Format. So structured logs, JSON and XML don't contain the token either.
func (c Config) MarshalText() ([]byte, error) {
	return fmt.Append(nil, c), nil
}

// withEnvironment reads the variables as rushkv-cli does, so that both reach the same cluster.
func (c Config) withEnvironment() Config {
	c.URL = input.Variable("RUSHKV_URL")
	if !strings.Contains(c.URL, "@") {
		c.TokenFile = cmp.Or(c.TokenFile, input.PathVariable("RUSHKV_TOKEN_FILE"))
	}
	if c.URL == "" {
		c.URL = cmp.Or(input.Variable("RUSHKV_SERVER"), "localhost:8080")
		c.CAFile = cmp.Or(c.CAFile, input.PathVariable("RUSHKV_CA_FILE"))
	}
	return c
}

func (c Config) credential(tokenOfURL string) (*transport.Credential, error) {
	switch {
	case c.Token != "":
		token := strings.TrimSpace(c.Token)
		return transport.FixedToken(token), address.CheckToken(token)
	case c.TokenFile != "":
		return transport.TokenFromFile(c.TokenFile)
	}
	return transport.FixedToken(tokenOfURL), nil
}

func (c Config) resolve() (transport.Config, error) {
	if c.URL == "" {
		c = c.withEnvironment()
	}
	if c.Timeout != 0 && c.Timeout < time.Millisecond {
		return transport.Config{}, fmt.Errorf("the timeout is %v; use at least 1ms, such as 10*time.Second", c.Timeout)
	}
	cluster, err := address.Parse(c.URL)
	if err != nil {
		return transport.Config{}, err
	}
	resolved := transport.Config{Addresses: cluster.Addresses, Timeout: cmp.Or(c.Timeout, defaultTimeout), Logger: c.Logger}
	if resolved.Credential, err = c.credential(cluster.Token); err != nil {
		return transport.Config{}, err
	}

	usesTCP := slices.ContainsFunc(cluster.Addresses, func(a string) bool { return !address.IsSocket(a) })
	switch {
	case c.CAFile != "":
		resolved.Authorities, err = trust.FromFile(c.CAFile)
	case cluster.CAHash != nil:
		resolved.Authorities = trust.ByKeyHash(cluster.CAHash)
	case cluster.UsesTLS:
		resolved.Authorities = &trust.Authorities{}
	case resolved.Credential.HasToken() && usesTCP:
		err = errors.New("a token can't be sent without TLS; use the URL or the CA file of the cluster")
	}
	return resolved, err
}
