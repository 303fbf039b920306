package transport

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/rushkv/rushkv/clients/go/input"
	"github.com/rushkv/rushkv/clients/go/internal/address"
)

// tokenPatience is how long rejections are temporary. Other calls may still carry the old token, and the file may be about
// to change.
const tokenPatience = 2 * time.Second

// Credential holds the token of a client. If it comes from a file, it is read again whenever a node rejects it.
type Credential struct {
	// file is empty if the token can't be read again.
	file string
	// No verb of package fmt follows an atomic pointer, so printing a client never shows the token.
	token         atomic.Pointer[string]
	isReplacement atomic.Bool
	// wasAccepted says whether a call has succeeded since the last rejection.
	wasAccepted atomic.Bool
	// Request ids belong to a user. With the token of another one, a repeated write would take effect twice.
	user atomic.Pointer[string]

	// mu also keeps an older content of the file from replacing a newer one.
	mu           sync.Mutex
	patientUntil time.Time
}

// FixedToken returns a credential that never changes. The token is empty if there is none.
func FixedToken(token string) *Credential {
	c := new(Credential)
	c.token.Store(&token)
	return c
}

// TokenFromFile returns a credential that follows a file.
func TokenFromFile(path string) (*Credential, error) {
	token, err := readToken(path)
	if err != nil {
		return nil, err
	}
	c := FixedToken(token)
	// A pipe can be read only once.
	if info, statErr := os.Stat(path); statErr == nil && info.Mode().IsRegular() {
		c.file, err = filepath.Abs(path)
	}
	return c, err
}

func readToken(path string) (string, error) {
	content, err := input.ReadFile(path)
	if err != nil {
		return "", fmt.Errorf("can't read the token file: %w", err)
	}
	token := strings.TrimSpace(string(content))
	if err := address.CheckToken(token); err != nil {
		return "", fmt.Errorf("%s: %w", path, err)
	}
	return token, nil
}

// HasToken reports whether calls carry a token.
func (c *Credential) HasToken() bool {
	return *c.token.Load() != ""
}

func (c *Credential) addTo(pairs metadata.MD) {
	if c.HasToken() {
		pairs.Set("authorization", "Bearer "+*c.token.Load())
	}
	if user := c.user.Load(); user != nil && c.isReplacement.Load() {
		pairs.Set("rushkv-user", *user)
	}
}

// noteUser remembers the first user that a node has reported.
func (c *Credential) noteUser(name string) {
	if name != "" {
		c.user.CompareAndSwap(nil, &name)
	}
}

// review returns the error of a node, which becomes temporary if another token may help.
func (c *Credential) review(failure Error) *Error {
	if failure.Reason != Unauthenticated || c.file == "" {
		return &failure
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	mayPass := c.wasAccepted.Swap(false)
	if token, err := readToken(c.file); err != nil {
		failure.Message += "; " + err.Error()
	} else if token != *c.token.Load() {
		c.isReplacement.Store(true)
		c.token.Store(&token)
		mayPass = true
		failure.Message = "the token has ended; continuing with the new one in " + c.file
	}
	if mayPass {
		c.patientUntil = time.Now().Add(tokenPatience)
	}
	if time.Now().Before(c.patientUntil) {
		failure.Reason = Unavailable
	}
	return &failure
}
