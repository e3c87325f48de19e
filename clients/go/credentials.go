package tollkeeper

// This file loads certificates and tokens. The files are reloaded for each new connection, so that
// credentials can be rotated without a restart.

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
)

// credentials holds the TLS configuration and token that were last loaded successfully.
type credentials struct {
	directory, tokenFile string
	log                  *warnings

	mu    sync.Mutex
	tls   *tls.Config
	token string
}

func newCredentials(config *Config) (*credentials, error) {
	c := &credentials{directory: absolute(config.Certs), tokenFile: absolute(config.TokenFile), tls: config.TLS, token: config.Token}
	return c, c.read()
}

// renewed reloads the credentials. If loading fails, as it can during a rotation, renewed logs a
// warning and returns the previous values.
func (c *credentials) renewed() (*tls.Config, string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := c.read(); err != nil {
		c.log.warn(notRead, err)
	}
	return c.tls, c.token
}

// isRotated reloads the token file, and reports whether the current token differs from token.
func (c *credentials) isRotated(token string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := c.readToken(); err != nil {
		c.log.warn(notRead, err)
	}
	return c.token != token
}

func (c *credentials) read() (problem error) {
	if c.directory != "" {
		if config, err := readCerts(c.directory); err != nil {
			problem = fmt.Errorf("cannot use the certificates in %q: %w", c.directory, err)
		} else {
			c.tls = config
		}
	}
	return errors.Join(problem, c.readToken())
}

func (c *credentials) readToken() error {
	if c.tokenFile == "" {
		return nil
	}
	text, err := os.ReadFile(c.tokenFile)
	token := strings.TrimSpace(strings.TrimPrefix(string(text), "\uFEFF"))
	if err == nil && (token == "" || len(token) > tokenBytesMax) {
		err = fmt.Errorf("%q must have a token of 1 to %d bytes", c.tokenFile, tokenBytesMax)
	}
	if err == nil {
		c.token = token
	}
	return err
}

// absolute makes path absolute, so that it stays valid if the working directory changes.
func absolute(path string) string {
	if whole, err := filepath.Abs(path); err == nil && path != "" {
		return whole
	}
	return path
}

// readCerts loads the CA certificate, and the client certificate if the directory contains one.
func readCerts(directory string) (*tls.Config, error) {
	ca, err := os.ReadFile(filepath.Join(directory, "ca.crt"))
	if err != nil {
		return nil, err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool(), MinVersion: tls.VersionTLS12}
	if !config.RootCAs.AppendCertsFromPEM(ca) {
		return nil, errors.New("ca.crt has no certificate")
	}
	certificate, key := filepath.Join(directory, "tls.crt"), filepath.Join(directory, "tls.key")
	if isMissing(certificate) && isMissing(key) {
		return config, nil
	}
	own, err := tls.LoadX509KeyPair(certificate, key)
	config.Certificates = []tls.Certificate{own}
	return config, err
}

func isMissing(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}
