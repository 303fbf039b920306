// Package login lets the users of a secured cluster log in to a gateway, with their token as the password.
//
// The cluster decides. A gateway only asks it again and again, so all gateways of a namespace accept the same logins.
package login

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/semaphore"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

const (
	// tokenPrefix tells the tokens of a gateway from other text in the same header, such as the password for a proxy.
	tokenPrefix = "login."
	// checkInterval is how long a revocation can take.
	checkInterval = time.Second
	// idleTimeout is how long a session stays without calls.
	idleTimeout = time.Minute
	// maxFirstChecks is low, because each opens a connection to the cluster, also for a wrong password.
	maxFirstChecks = 8
	// maxWaiting limits the calls with a token that has no session yet. Each holds a place among the calls of the gateway, so wrong passwords
	// could otherwise take all of them.
	maxWaiting = 1024
)

// Logins are those for one namespace. Their errors are those of etcd, or of the library.
type Logins struct {
	ctx    context.Context
	own    *rushkv.Client
	url    string
	prefix string

	waiting, firstChecks *semaphore.Weighted
	mu                   sync.Mutex
	// sessions only has valid tokens, by their hashes.
	sessions map[[sha256.Size]byte]*Session
}

// Session is shared by all calls with one token.
type Session struct {
	rights
	// Context ends when the rights have changed, or the cluster serves but does not confirm them. Its cause says why.
	Context context.Context

	// The lock of the logins protects these.
	calls  int
	usedAt time.Time
}

type rights struct {
	User     string
	MayWrite bool
}

// New takes the gateway's own client, and its URL. The sessions end with the context.
func New(ctx context.Context, own *rushkv.Client, url, namespace string) *Logins {
	return &Logins{
		ctx:         ctx,
		own:         own,
		url:         url,
		prefix:      layout.Prefix(namespace),
		waiting:     semaphore.NewWeighted(maxWaiting),
		firstChecks: semaphore.NewWeighted(maxFirstChecks),
		sessions:    map[[sha256.Size]byte]*Session{},
	}
}

// AreEnabled reports whether the cluster has users.
func (l *Logins) AreEnabled(ctx context.Context) (bool, error) {
	identity, err := l.own.Identify(ctx)
	return identity.IsSecured, err
}

// Authenticate returns the token for a client's calls. It contains the password, so that each gateway can check it.
func (l *Logins) Authenticate(ctx context.Context, user, password string) (string, error) {
	token := tokenPrefix + strings.TrimSpace(password)
	session, release, err := l.Use(ctx, token)
	if err == nil {
		defer release()
		if session.User != user {
			return "", rpctypes.ErrGRPCAuthFailed
		}
		return token, nil
	}
	if err != rpctypes.ErrGRPCInvalidAuthToken {
		return "", err
	}
	areEnabled, err := l.AreEnabled(ctx)
	if err == nil && !areEnabled {
		err = rpctypes.ErrGRPCAuthNotEnabled
	}
	return "", cmp.Or(err, rpctypes.ErrGRPCAuthFailed)
}

// IsToken reports whether a text has the form of a result of [Logins.Authenticate].
func IsToken(text string) bool {
	return strings.HasPrefix(text, tokenPrefix)
}

// Use returns the session of a token that may at least read the namespace. The caller has to release it.
func (l *Logins) Use(ctx context.Context, token string) (session *Session, release func(), err error) {
	hash := sha256.Sum256([]byte(token))
	if session = l.join(hash, nil); session == nil {
		if session, err = l.open(ctx, hash, strings.TrimPrefix(token, tokenPrefix)); err != nil {
			return nil, nil, err
		}
	}
	return session, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		session.calls--
		session.usedAt = time.Now()
	}, nil
}

// join counts a call for the session of a token. If there is none, that becomes the fresh one, which may be nil.
func (l *Logins) join(hash [sha256.Size]byte, fresh *Session) *Session {
	l.mu.Lock()
	defer l.mu.Unlock()
	session := l.sessions[hash]
	if session == nil && fresh != nil {
		session, l.sessions[hash] = fresh, fresh
	}
	if session != nil {
		session.calls++
	}
	return session
}

func (l *Logins) open(ctx context.Context, hash [sha256.Size]byte, password string) (*Session, error) {
	if !l.waiting.TryAcquire(1) {
		return nil, rpctypes.ErrGRPCRequestTooManyRequests
	}
	defer l.waiting.Release(1)
	if err := l.firstChecks.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer l.firstChecks.Release(1)
	if session := l.join(hash, nil); session != nil {
		return session, nil
	}
	// Without a token, the client would use that of the gateway.
	if password == "" {
		return nil, rpctypes.ErrGRPCInvalidAuthToken
	}
	client, err := rushkv.New(rushkv.Config{URL: l.url, Token: password, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return nil, rpctypes.ErrGRPCInvalidAuthToken
	}
	granted, err := l.check(client)
	if err != nil {
		client.Close()
		return nil, err
	}

	sessionCtx, end := context.WithCancelCause(l.ctx)
	fresh := &Session{rights: granted, Context: sessionCtx}
	session := l.join(hash, fresh)
	go func() {
		defer client.Close()
		if session != fresh {
			end(nil)
			return
		}
		end(l.supervise(hash, fresh, client))
	}()
	return session, nil
}

// supervise removes a session once it is idle or no longer valid, and returns why.
func (l *Logins) supervise(hash [sha256.Size]byte, session *Session, client *rushkv.Client) error {
	for {
		time.Sleep(checkInterval)
		granted, err := l.check(client)
		switch {
		case err == rpctypes.ErrGRPCInvalidAuthToken || err == rpctypes.ErrGRPCPermissionDenied:
		case err != nil && l.ctx.Err() == nil && l.isInOutage():
			// A client could not log in again, and would give up its watches. It can't read or write anything meanwhile.
			err = nil
		case err != nil || granted != session.rights:
			// Clients resume their streams after this one, and are then checked again.
			err = rpctypes.ErrGRPCTimeout
		}
		l.mu.Lock()
		hasEnded := err != nil || session.calls == 0 && time.Since(session.usedAt) > idleTimeout
		if hasEnded {
			delete(l.sessions, hash)
		}
		l.mu.Unlock()
		if hasEnded {
			return err
		}
	}
}

// isInOutage reports whether the gateway itself can't read the namespace.
func (l *Logins) isInOutage() bool {
	_, err := l.own.Get(l.ctx, l.prefix+layout.HeadKey)
	return errors.Is(err, rushkv.ErrUnavailable)
}

// check leaves the meaning of rules to the cluster, which refuses a transaction for its operations, even if its conditions can't hold.
func (l *Logins) check(client *rushkv.Client) (rights, error) {
	identity, err := client.Identify(l.ctx)
	if errors.Is(err, rushkv.ErrAccessDenied) || err == nil && !identity.IsSecured {
		return rights{}, rpctypes.ErrGRPCInvalidAuthToken
	} else if err != nil {
		return rights{}, err
	}
	head := l.prefix + layout.HeadKey
	never := client.Txn(l.ctx).If(rushkv.Exists(head), rushkv.Absent(head)).Then(rushkv.OpScan(rushkv.Prefix(l.prefix)))
	// No rule for a part of the namespace covers both keys.
	_, err = never.Then(rushkv.OpDelete(l.prefix), rushkv.OpDelete(head)).Commit()
	mayWrite := err == nil
	if errors.Is(err, rushkv.ErrAccessDenied) {
		_, err = never.Commit()
	}
	switch {
	case errors.Is(err, rushkv.ErrAccessDenied):
		err = rpctypes.ErrGRPCPermissionDenied
	case errors.Is(err, rushkv.ErrOutcomeUnknown):
		err = rpctypes.ErrGRPCNoLeader
	}
	return rights{identity.User, mayWrite}, err
}
