// Package tollkeepertest starts a real Tollkeeper server for the tests of an application.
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

// patience is the longest wait for the server.
const patience = time.Minute

var readyLine = regexp.MustCompile(`binary (\S+) .*?admin http://(\S+)`)

// Server is a server that ends with its test. Its methods fail the test if they fail.
type Server struct {
	// Address is "HOST:PORT" of the binary protocol, and Admin that of the admin port.
	Address, Admin string

	t testing.TB
}

// Start starts a server with a policy. Clients that are made afterwards use it, because it sets a
// variable of the process. So the test cannot be parallel. The program is the one that
// TOLLKEEPER_PROGRAM names, or tollkeeper on the PATH.
func Start(t testing.TB, policy string) *Server {
	t.Helper()
	program := cmp.Or(os.Getenv("TOLLKEEPER_PROGRAM"), "tollkeeper")
	command := exec.Command(program, "serve", "--for-tests", "--policy="+policy, "--listen=127.0.0.1:0", "--admin=127.0.0.1:0")
	// The developer's own settings, such as a data directory, are not for this server.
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
		_ = command.Process.Kill() // This fails only if it has ended already.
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

// Reset forgets all counters, identities and overrides. The clock goes to the start of the next minute.
func (s *Server) Reset() {
	s.t.Helper()
	s.Post("/v1/test/reset", struct{}{})
}

// Advance moves the clock forward.
func (s *Server) Advance(by time.Duration) {
	s.t.Helper()
	s.Post("/v1/test/advance", map[string]string{"by": fmt.Sprintf("%dms", by.Milliseconds())})
}

// Post calls a route of the admin port, such as /v1/identities, and returns the JSON of its answer.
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
