package tollkeeper

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"
	"time"
)

// socketPath is shorter than one in t.TempDir, which has the test's name.
func socketPath(t *testing.T) string {
	directory := must(os.MkdirTemp("", "toll"))
	t.Cleanup(func() { os.RemoveAll(directory) })
	return directory + "/a.sock"
}

func TestAddresses(t *testing.T) {
	for server, expected := range map[string]string{
		"unix:/a b:1": "unix /a b:1",
		"unix:///a":   "unix /a",
		"unix:7440":   "tcp unix:7440",
	} {
		network, address := endpoint(server)
		equal(t, network+" "+address, expected)
		equal(t, checkAddress(server), nil)
	}
	for _, path := range []string{"", "/", "a.sock", "//a/b", "//a:1", "/a\x00", "/a,b:1", "/" + strings.Repeat("é", 54)} {
		if checkAddress("unix:"+path) == nil {
			t.Errorf("%q is taken for a path", path)
		}
	}
}

func TestASocketHasNoTLSAndMayBeMadeAgain(t *testing.T) {
	path := socketPath(t)
	m := mockAt(t, must(net.Listen("unix", path)))
	servers := []string{"unix:" + path + ".gone", "unix://" + path}
	c := must(New(Config{API: "media", Servers: servers, Timeout: time.Hour, TLS: &tls.Config{}, Token: "secret"}))
	defer c.Close()
	result, first := check(background, c), m.expect(opCheck)

	m.listener.Close()
	first.socket.Close()
	m = mockAt(t, must(net.Listen("unix", path)))
	m.answer(m.expect(opCheck), "answer_terse_allow")
	equal(t, must(result()).Allowed, true)
}

func TestAMissingSocketIsNamed(t *testing.T) {
	path := socketPath(t)
	t.Setenv("TOLLKEEPER_TEST_SERVER", "unix:"+path)
	c := must(New(Config{API: "media", Timeout: 50 * time.Millisecond, Logger: slog.New(slog.NewTextHandler(&lines{}, nil))}))
	defer c.Close()
	until(func() bool {
		_, err := c.Check(background, team, nil)
		return errors.Is(err, ErrUnavailable) && strings.Contains(err.Error(), path)
	})
}
