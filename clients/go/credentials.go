package tollkeeper

// This file reads certificates and tokens. It does so for each connection, so that renewed ones are used.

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

// credentials are what a client shows to a server. The last that could be read stay in use.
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

// renewed reads the files again. That can fail in the middle of a renewal.
func (c *credentials) renewed() (*tls.Config, string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := c.read(); err != nil {
		c.log.warn(notRead, err)
	}
	return c.tls, c.token
}

func (c *credentials) read() (problem error) {
	if c.directory != "" {
		if config, err := readCerts(c.directory); err != nil {
			problem = fmt.Errorf("cannot use the certificates in %q: %w", c.directory, err)
		} else {
			c.tls = config
		}
	}
	if c.tokenFile == "" {
		return problem
	}
	text, err := os.ReadFile(c.tokenFile)
	token := strings.TrimSpace(strings.TrimPrefix(string(text), "\uFEFF"))
	if err == nil && (token == "" || len(token) > tokenBytesMax) {
		err = fmt.Errorf("%q must have a token of 1 to %d bytes", c.tokenFile, tokenBytesMax)
	}
	if err == nil {
		c.token = token
	}
	return errors.Join(problem, err)
}

// absolute keeps a path valid if the application changes its directory.
func absolute(path string) string {
	if whole, err := filepath.Abs(path); err == nil && path != "" {
		return whole
	}
	return path
}

// readCerts reads the CA, and the client's own certificate if the directory has one.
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
