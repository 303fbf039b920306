package config

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"

	"github.com/rushkv/rushkv/clients/go/input"
)

// TLS returns the settings for https URLs. Each connection reads the certificate and the key again, so they can be replaced.
func (c *Config) TLS() (*tls.Config, error) {
	if _, err := c.certificate(nil); err != nil {
		return nil, err
	}
	settings := &tls.Config{MinVersion: tls.VersionTLS12, NextProtos: []string{"h2"}, GetCertificate: c.certificate}
	if c.TrustedCAFile == "" {
		return settings, nil
	}
	authorities, err := input.ReadFile(c.TrustedCAFile)
	if err != nil {
		return nil, fmt.Errorf("can't read trusted-ca-file: %w", err)
	}
	settings.ClientAuth, settings.ClientCAs = tls.RequireAndVerifyClientCert, x509.NewCertPool()
	if c.RequireLogin && !c.ClientCertAuth {
		settings.ClientAuth = tls.VerifyClientCertIfGiven
	}
	if !settings.ClientCAs.AppendCertsFromPEM(authorities) {
		return nil, fmt.Errorf("trusted-ca-file %s contains no certificates; use the PEM format", c.TrustedCAFile)
	}
	return settings, nil
}

func (c *Config) certificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	chain, err := input.ReadFile(c.CertFile)
	if err != nil {
		return nil, fmt.Errorf("can't read cert-file: %w", err)
	}
	key, err := input.ReadFile(c.KeyFile)
	if err != nil {
		return nil, fmt.Errorf("can't read key-file: %w", err)
	}
	pair, err := tls.X509KeyPair(chain, key)
	if err != nil {
		return nil, fmt.Errorf("can't use cert-file and key-file: %w", err)
	}
	return &pair, nil
}
