package rushkv

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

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
	// RUSHKV_CA_FILE, and RUSHKV_TOKEN_FILE. Without these, it uses localhost:8080.
	URL string
	// Token identifies the user, instead of the token in the URL. It is only sent with TLS, or through a socket.
	Token string
	// CAFile is a PEM file with the certificate authorities to trust, instead of the one in the URL. It turns TLS on.
	CAFile string
	// Timeout limits each call whose context has no deadline, including its retries. The default is 5 seconds.
	Timeout time.Duration
}

// Format prints the settings without the token, so that you can log them.
func (c Config) Format(f fmt.State, _ rune) {
	text := fmt.Sprintf("{URL:%s Token:%s CAFile:%s Timeout:%v}", c.URL, c.Token, c.CAFile, c.Timeout)
	fmt.Fprint(f, address.Redact(text))
}

// withEnvironment reads the variables as rushkv-cli does, so that both reach the same cluster.
func (c Config) withEnvironment() (Config, error) {
	c.URL = os.Getenv("RUSHKV_URL")
	if path := os.Getenv("RUSHKV_TOKEN_FILE"); path != "" && c.Token == "" && !strings.Contains(c.URL, "@") {
		token, err := os.ReadFile(path)
		if err != nil {
			return c, fmt.Errorf("can't read the file in RUSHKV_TOKEN_FILE: %w", err)
		}
		c.Token = string(token)
	}
	if c.URL == "" {
		c.URL = cmp.Or(os.Getenv("RUSHKV_SERVER"), "localhost:8080")
		c.CAFile = cmp.Or(c.CAFile, os.Getenv("RUSHKV_CA_FILE"))
	}
	return c, nil
}

func (c Config) resolve() (transport.Config, error) {
	var err error
	if c.URL == "" {
		if c, err = c.withEnvironment(); err != nil {
			return transport.Config{}, err
		}
	}
	if c.Timeout != 0 && c.Timeout < time.Millisecond {
		return transport.Config{}, fmt.Errorf("the timeout is %v; use at least 1ms, such as 10*time.Second", c.Timeout)
	}
	cluster, err := address.Parse(c.URL)
	if err != nil {
		return transport.Config{}, err
	}
	resolved := transport.Config{Addresses: cluster.Addresses, Token: cluster.Token, Timeout: cmp.Or(c.Timeout, defaultTimeout)}
	if c.Token != "" {
		resolved.Token = strings.TrimSpace(c.Token)
		if err := address.CheckToken(resolved.Token); err != nil {
			return transport.Config{}, err
		}
	}

	usesTCP := slices.ContainsFunc(cluster.Addresses, func(a string) bool { return !address.IsSocket(a) })
	switch {
	case c.CAFile != "":
		resolved.Authorities, err = trust.FromFile(c.CAFile)
	case cluster.CAHash != nil:
		resolved.Authorities = trust.ByKeyHash(cluster.CAHash)
	case cluster.UsesTLS:
		resolved.Authorities = &trust.Authorities{}
	case resolved.Token != "" && usesTCP:
		err = errors.New("a token can't be sent without TLS; use the URL or the CA file of the cluster")
	}
	return resolved, err
}
