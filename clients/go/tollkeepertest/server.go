// Package tollkeepertest runs a real Tollkeeper server for an application's tests.
package tollkeepertest

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

// patience is the timeout for server startup and for admin requests.
const patience = time.Minute

var readyLine = regexp.MustCompile(`binary (\S+) .*?admin http://(\S+)`)

// Server is a Tollkeeper server that stops when its test finishes. Methods fail the test on error.
type Server struct {
	// Address and Admin are the "HOST:PORT" addresses of the binary protocol and the admin API.
	Address, Admin string

	t testing.TB
}

// Start starts a server with the given policy. Start sets the environment variable
// TOLLKEEPER_TEST_SERVER, so clients created afterwards connect to this server, and the test cannot
// run in parallel. The binary is $TOLLKEEPER_PROGRAM if set, and otherwise tollkeeper on the PATH.
func Start(t testing.TB, policy string) *Server {
	t.Helper()
	program := cmp.Or(os.Getenv("TOLLKEEPER_PROGRAM"), "tollkeeper")
	command := exec.Command(program, "serve", "--for-tests", "--policy="+policy, "--listen=127.0.0.1:0", "--admin=127.0.0.1:0")
	// Do not inherit the developer's own settings, such as a data directory.
	command.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "TOLLKEEPER_") })
	var log bytes.Buffer
	command.Stderr = &log
	output, err := command.StdoutPipe()
	if err == nil {
		err = command.Start()
	}
	if err != nil {
		t.Fatalf("tollkeeper: %v: install the server, or set TOLLKEEPER_PROGRAM", err)
	}
	end := func() {
		_ = command.Process.Kill() // Fails only if the process has already exited.
		_ = command.Wait()
	}
	timer := time.AfterFunc(patience, func() { _ = command.Process.Kill() })
	line, _ := bufio.NewReader(output).ReadString('\n')
	timer.Stop()
	ready := readyLine.FindStringSubmatch(line)
	if ready == nil {
		end()
		t.Fatalf("tollkeeper: the server did not start: %s", &log)
	}
	t.Cleanup(end)
	t.Setenv("TOLLKEEPER_TEST_SERVER", ready[1])
	server := &Server{Address: ready[1], Admin: ready[2], t: t}
	server.Reset()
	return server
}

// Reset clears all counters, identities and overrides, and advances the server's clock to the start
// of the next minute.
func (s *Server) Reset() {
	s.t.Helper()
	s.Post("/v1/test/reset", struct{}{})
}

// Advance moves the server's clock forward by the given duration, truncated to milliseconds.
func (s *Server) Advance(by time.Duration) {
	s.t.Helper()
	s.Post("/v1/test/advance", map[string]string{"by": fmt.Sprintf("%dms", by.Milliseconds())})
}

// Post sends body as JSON to an admin API path, such as /v1/identities, and returns the JSON
// response.
func (s *Server) Post(path string, body any) []byte {
	s.t.Helper()
	answer, err := s.post(path, body)
	if err != nil {
		s.t.Fatalf("tollkeeper: %s: %v", path, err)
	}
	return answer
}

func (s *Server) post(path string, body any) ([]byte, error) {
	encoded, err := json.Marshal(body)
	if err != nil {
		return nil, err
	}
	client := http.Client{Timeout: patience, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Post("http://"+s.Admin+path, "application/json", bytes.NewReader(encoded))
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", response.Status, answer)
	}
	return answer, err
}
