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

// Config has the settings of a [Client]. Only API is required.
type Config struct {
	// API is the name of an API in the policy, or "API/CLASS".
	API string
	// Servers has the binary port of one server, or of each node of a cluster, as "HOST:PORT" or
	// "unix:/PATH". A Unix socket never has TLS. The default is 127.0.0.1:7440.
	Servers []string
	// Attributes tells the middleware about a request. What it returns wins over method, path and
	// ip. An empty value is left out, because that is what [http.Header.Get] gives for a header
	// that is missing. After an error the caller gets 500. The handler still gets what this function
	// has read of the body.
	Attributes func(*http.Request) (Attributes, error)
	// Costs tells the middleware what a request costs. After an error the caller gets 500.
	Costs func(*http.Request) (Costs, error)
	// OnDenied gets each request that a limit or a rule has denied. If it writes nothing, the
	// policy's response follows.
	OnDenied func(http.ResponseWriter, *http.Request, Decision)
	// Timeout is the longest wait of a call, with all its tries. The default is 2 seconds.
	Timeout time.Duration
	// Token is the token of a principal.
	Token string
	// TokenFile is a file with the token, in place of Token. It is read for each connection.
	TokenFile string
	// Certs is a directory that `tollkeeper cert client` made. It turns TLS on, and is read for
	// each connection.
	Certs string
	// TLS turns TLS on with your own settings, in place of Certs.
	TLS *tls.Config
	// WhenUnavailable applies until a server has said what the policy wants. The default is Allow.
	WhenUnavailable Fallback
	// Logger gets the warnings. The default is [slog.Default].
	Logger *slog.Logger
	// IgnoreLeader makes the client stay with one node while that answers. By default it moves to the
	// leader while its answers come from the log, unless the node in use is much nearer.
	IgnoreLeader bool
}

// Fallback says what happens to a request without a decision.
type Fallback string

// The values of [Config.WhenUnavailable].
const (
	Allow Fallback = "allow"
	Deny  Fallback = "deny"
)

// complete checks the settings, and fills in the defaults.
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
	// The server of a test takes the place of all others, and needs no credentials.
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

// isSwitchedOff reports whether a variable tells the middleware to let every request pass.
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
