package tollkeeper

import (
	"bytes"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// mock is a server that answers HELLO, PREPARE and SESSION, and hands other requests to the test.
type mock struct {
	t        *testing.T
	listener net.Listener
	requests chan received
	// While this is set, the node grants no session.
	isAlone atomic.Bool
}

type received struct {
	frame
	callID uint64
	socket net.Conn
}

// newMock starts a node of a cluster, whose policy counts reports and has the slots method, path,
// team and status.
func newMock(t *testing.T) *mock {
	return mockAt(t, must(net.Listen("tcp", "127.0.0.1:0")))
}

func mockAt(t *testing.T, listener net.Listener) *mock {
	t.Cleanup(func() { listener.Close() })
	m := &mock{t: t, listener: listener, requests: make(chan received, 2*callsMax)}
	hello, prepared := vector(t, "hello_answer"), vector(t, "prepare_answer")
	hello.body[8], hello.body[32], prepared.body[5] = 1, 1, 1
	prepared.body = bytes.Replace(prepared.body, []byte("\x0arequest_id"), []byte("\x06status"), 1)
	own := map[uint16]frame{opHello: hello, opPrepare: prepared, opSession: vector(t, "session_answer")}
	serve := func(socket net.Conn) {
		defer socket.Close()
		for {
			f, callID, err := readFrame(socket)
			if err != nil {
				return
			}
			if f.op == opSession && m.isAlone.Load() {
				socket.Write(errorFrame(t, codeNoQuorum).appendTo(nil, callID))
			} else if answer, ok := own[f.op]; ok {
				socket.Write(answer.appendTo(nil, callID))
			} else {
				m.requests <- received{f, callID, socket}
			}
		}
	}
	go func() {
		for socket, err := listener.Accept(); err == nil; socket, err = listener.Accept() {
			go serve(socket)
		}
	}()
	return m
}

func (m *mock) expect(op uint16) received {
	m.t.Helper()
	r := <-m.requests
	equal(m.t, r.op, op)
	return r
}

func (m *mock) answer(r received, name string) {
	r.socket.Write(vector(m.t, name).appendTo(nil, r.callID))
}

// id returns the session and sequence of a CHECK.
func (r received) id() []byte { return r.body[25:41] }

// lines is a log that tests can read while the client writes.
type lines struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *lines) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *lines) count(part string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.text.String(), part)
}

// newClient returns a client whose timeout no test reaches.
func newClient(t *testing.T, mocks ...*mock) (*Client, *lines) {
	log := &lines{}
	config := Config{API: "media", Timeout: time.Hour, Logger: slog.New(slog.NewTextHandler(log, nil))}
	for _, m := range mocks {
		config.Servers = append(config.Servers, m.listener.Addr().String())
	}
	c := must(New(config))
	t.Cleanup(func() { c.end(errClosed) })
	until(func() bool { return !c.refreshing.Load() })
	return c, log
}

func until(condition func() bool) {
	for !condition() {
		time.Sleep(time.Millisecond)
	}
}

// start runs a function in the background, and returns one that waits for its result.
func start[T any](do func() (T, error)) func() (T, error) {
	result := sync.OnceValues(do)
	go result()
	return result
}

func errorFrame(t *testing.T, code uint16) frame {
	f := vector(t, "error_overloaded")
	f.body = slices.Concat(le.AppendUint16(nil, code), f.body[2:])
	return f
}
