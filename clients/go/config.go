package tollkeeper

import (
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"strings"
	"time"
	"unicode/utf8"
)

// Config configures a [Client]. Only API is required.
type Config struct {
	// API is the name of an API in the policy, optionally with a class: "API" or "API/CLASS".
	API string
	// Servers lists the binary protocol address of one server, or of each node in a cluster, as
	// "HOST:PORT" or "unix:/PATH". Unix sockets never use TLS. The default is 127.0.0.1:7440.
	Servers []string
	// Attributes returns a request's attributes for the middleware. The result overrides the
	// built-in attributes "method", "path" and "ip". Empty values are omitted, because
	// [http.Header.Get] returns "" for a missing header. If the function returns an error, the
	// middleware responds with 500. The function may read the body; the handler still receives the
	// whole body.
	Attributes func(*http.Request) (Attributes, error)
	// Costs returns a request's costs for the middleware. If the function returns an error, the
	// middleware responds with 500.
	Costs func(*http.Request) (Costs, error)
	// OnDenied is called by the middleware for each request that a limit or rule denies. If
	// OnDenied writes no response, the middleware sends the response defined by the policy.
	OnDenied func(http.ResponseWriter, *http.Request, Decision)
	// Timeout is the maximum duration of a call, including retries. The default is 2 seconds.
	Timeout time.Duration
	// Token is the token that authenticates the client as a principal.
	Token string
	// TokenFile is the path of a file that contains the token, as an alternative to Token. The file
	// is reloaded for each new connection.
	TokenFile string
	// Certs enables TLS with a directory created by `tollkeeper cert client`. The certificates are
	// reloaded for each new connection.
	Certs string
	// TLS enables TLS with a custom configuration, as an alternative to Certs.
	TLS *tls.Config
	// WhenUnavailable selects whether to fail open or closed until the client has fetched the
	// policy's own setting from a server. The default is [Allow].
	WhenUnavailable Fallback
	// Logger receives the client's warnings. The default is [slog.Default].
	Logger *slog.Logger
	// IgnoreLeader keeps the client on one node for as long as that node responds. By default, the
	// client switches to the leader while decisions go through the Raft log, unless the current
	// node has much lower latency.
	IgnoreLeader bool
}

// Fallback specifies how to treat a request when no decision is available.
type Fallback string

// Values for [Config.WhenUnavailable]: Allow fails open, and Deny fails closed.
const (
	Allow Fallback = "allow"
	Deny  Fallback = "deny"
)

// complete validates the configuration and applies the defaults.
func (c *Config) complete() error {
	api, class, hasClass := strings.Cut(c.API, "/")
	switch {
	case !isName(api) || hasClass && !isName(class):
		return fmt.Errorf("API must be NAME or NAME/CLASS, each of 1 to %d bytes, but is %q", nameBytesMax, c.API)
	case c.Timeout < 0 || 0 < c.Timeout && c.Timeout < time.Millisecond:
		return fmt.Errorf("the timeout must be at least 1ms, but is %v", c.Timeout)
	case len(c.Token) > tokenBytesMax:
		return fmt.Errorf("the token may have %d bytes, but has %d", tokenBytesMax, len(c.Token))
	case c.WhenUnavailable != "" && c.WhenUnavailable != Allow && c.WhenUnavailable != Deny:
		return fmt.Errorf("WhenUnavailable must be %q or %q, but is %q", Allow, Deny, c.WhenUnavailable)
	case c.Token != "" && c.TokenFile != "":
		return errors.New("set Token or TokenFile, but not both")
	case c.Certs != "" && c.TLS != nil:
		return errors.New("set Certs or TLS, but not both")
	}
	for _, server := range c.Servers {
		if err := checkAddress(server); err != nil {
			return err
		}
	}
	// A test server replaces the configured servers, and needs no credentials.
	if forTests := os.Getenv("TOLLKEEPER_TEST_SERVER"); forTests != "" {
		c.Servers, c.Token, c.TokenFile, c.Certs, c.TLS = []string{forTests}, "", "", "", nil
	}
	if len(c.Servers) == 0 {
		c.Servers = []string{"127.0.0.1:7440"}
	}
	if c.Timeout == 0 {
		c.Timeout = 2 * time.Second
	}
	return nil
}

// isSwitchedOff reports whether the environment variable TOLLKEEPER_OFF disables the middleware.
func isSwitchedOff() (bool, error) {
	switch value := os.Getenv("TOLLKEEPER_OFF"); value {
	case "1", "true":
		return true, nil
	case "", "0", "false":
		return false, nil
	default:
		return false, fmt.Errorf("TOLLKEEPER_OFF must be 1, true, 0 or false, but is %q", value)
	}
}

func isName(name string) bool {
	return name != "" && len(name) <= nameBytesMax && utf8.ValidString(name)
}
