// Package trust decides which certificates a client accepts.
package trust

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"

	"github.com/rushkv/rushkv/clients/go/input"
)

var errOtherCA = errors.New("the certificate is not from the expected certificate authority (CA); " +
	"use the URL or the CA file of this cluster")

// Authorities are the certificate authorities (CAs) that a client trusts. The zero value stands for those of the
// operating system.
type Authorities struct {
	keyHash []byte
	roots   *x509.CertPool
}

// ByKeyHash trusts the CA whose public key has this SHA-256 hash.
func ByKeyHash(hash []byte) *Authorities {
	return &Authorities{keyHash: hash}
}

// FromFile trusts the CAs in a PEM file.
func FromFile(path string) (*Authorities, error) {
	pem, err := input.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("can't use the CA file: %w", err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("the CA file %s contains no certificates; rushkvctl secret ca prints the right one", path)
	}
	return &Authorities{roots: roots}, nil
}

// Config returns the settings for connections to a host. Without a cache, sessions are never resumed.
func (a *Authorities) Config(host string) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		// The standard check needs its roots in advance. VerifyConnection makes the same check, and crypto/tls still
		// verifies that the node has the key of its certificate.
		InsecureSkipVerify: true,
		VerifyConnection:   func(state tls.ConnectionState) error { return a.verify(host, state.PeerCertificates) },
	}
}

// verify checks the certificates that a node has sent. crypto/tls guarantees that there is at least one.
func (a *Authorities) verify(host string, chain []*x509.Certificate) error {
	leaf, others := chain[0], chain[1:]
	options := x509.VerifyOptions{DNSName: host, Roots: a.roots, Intermediates: x509.NewCertPool()}
	for _, certificate := range others {
		options.Intermediates.AddCert(certificate)
	}
	if a.keyHash != nil {
		at := slices.IndexFunc(others, a.hasPinnedKey)
		if at < 0 {
			return errOtherCA
		}
		// Anyone can send the certificate of the CA, so it only becomes the root of the check.
		options.Roots = x509.NewCertPool()
		options.Roots.AddCert(others[at])
	}

	_, err := leaf.Verify(options)
	if _, ok := errors.AsType[x509.UnknownAuthorityError](err); ok {
		if options.Roots == nil {
			return errors.New("the operating system does not trust the certificate; add ?ca=HASH to the URL, or use a CA file")
		}
		return errOtherCA
	}
	if _, ok := errors.AsType[x509.HostnameError](err); ok {
		return fmt.Errorf("%w; connect to a name in the certificate, or add this one to tls.names of the node", err)
	}
	return err
}

func (a *Authorities) hasPinnedKey(certificate *x509.Certificate) bool {
	hash := sha256.Sum256(certificate.RawSubjectPublicKeyInfo)
	return bytes.Equal(hash[:], a.keyHash)
}
