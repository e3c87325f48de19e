package tollkeeper

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/iotest"
	"time"
)

// Each way to answer is reported once with its status, and then the permit is released.
func TestResponses(t *testing.T) {
	for name, c := range map[string]struct {
		handler  http.HandlerFunc
		reported string
		body     string // "" if the caller gets no whole response
	}{
		"early hints": {func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(http.StatusEarlyHints)
			clear(w.Header())
			http.Error(w, "no", http.StatusUnauthorized)
		}, "401", "no\n"},
		"flusher and controller": {func(w http.ResponseWriter, _ *http.Request) {
			w.(http.Flusher).Flush()
			if http.NewResponseController(w).SetWriteDeadline(time.Time{}) == nil {
				io.WriteString(w, "ok")
			}
		}, "200", "ok"},
		"copy": {func(w http.ResponseWriter, _ *http.Request) {
			w.(io.ReaderFrom).ReadFrom(strings.NewReader(strings.Repeat("x", 2000)))
		}, "200", strings.Repeat("x", 2000)},
		"failed copy": {func(w http.ResponseWriter, _ *http.Request) {
			io.Copy(w, iotest.ErrReader(errors.New("broken")))
			http.Error(w, "no", http.StatusBadGateway)
		}, "502", "no\n"},
		"hijacker": {func(w http.ResponseWriter, _ *http.Request) {
			socket, _, _ := w.(http.Hijacker).Hijack()
			io.WriteString(socket, "HTTP/1.1 200 OK\r\nX-RateLimit-Limit: 5\r\n\r\nraw")
			socket.Close()
		}, "101", "raw"},
		"panic": {func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }, "500", ""},
		"panic after the status": {func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(http.StatusForbidden)
			panic(http.ErrAbortHandler)
		}, "403", ""},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMock(t)
			client, _ := newClient(t, m)
			server := httptest.NewServer(client.Middleware(c.handler))
			defer server.Close()
			result := start(func() (*http.Response, error) { return server.Client().Get(server.URL) })
			m.answer(m.expect(opCheck), "answer_permit_full")
			var ops []uint16
			for len(ops) < 2 {
				if r := <-m.requests; r.op != opRenew {
					ops = append(ops, r.op)
					equal(t, strings.HasSuffix(string(r.body), c.reported), r.op == opReport)
				}
			}
			equal(t, ops, []uint16{opReport, opRelease})
			response, err := result()
			equal(t, err != nil, c.body == "")
			if err == nil {
				equal(t, string(must(io.ReadAll(response.Body))), c.body)
				equal(t, response.Header.Get("X-RateLimit-Limit"), "5")
			}
		})
	}
}

func TestAHeaderThatTheApplicationAddsIsNotDoubled(t *testing.T) {
	m := newMock(t)
	client, _ := newClient(t, m)
	go func() { m.answer(<-m.requests, "answer_permit_full") }()
	w := httptest.NewRecorder()
	client.Middleware(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Add("X-RateLimit-Limit", "own")
	})).ServeHTTP(w, httptest.NewRequest("GET", "/", nil))
	equal(t, w.Header().Values("X-RateLimit-Limit"), []string{"own"})
}

func TestACallerWhoHasLeftIsStillChecked(t *testing.T) {
	m := newMock(t)
	client, _ := newClient(t, m)
	ctx, cancel := context.WithCancel(background)
	cancel()
	w := httptest.NewRecorder()
	done := start(func() (bool, error) {
		client.Middleware(http.NotFoundHandler()).ServeHTTP(w, httptest.NewRequest("GET", "/", nil).WithContext(ctx))
		return true, nil
	})
	m.answer(m.expect(opCheck), "answer_full")
	must(done())
	equal(t, w.Code, 429)
}

func TestAResponseDoesNotWaitForAServerThatHasGone(t *testing.T) {
	m := newMock(t)
	client, _ := newClient(t, m)
	sent := start(func() (received, error) {
		r := <-m.requests
		m.answer(r, "answer_permit_full")
		return r, nil
	})
	w := httptest.NewRecorder()
	client.Middleware(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		connection := client.nodes[0].connection(client.life, &client.config, client.secrets)
		m.listener.Close()
		must(sent()).socket.Close()
		until(func() bool { _, _, err := connection.state(); return err != nil })
		w.WriteHeader(http.StatusTeapot)
	})).ServeHTTP(w, httptest.NewRequest("GET", "/", nil))
	equal(t, w.Code, http.StatusTeapot)
}

func TestAttributesOfARequest(t *testing.T) {
	own := Attributes{"team": "", "ip": "", "tier": "pro"}
	client := Client{config: Config{Attributes: func(*http.Request) (Attributes, error) { return own, nil }}}
	for target, path := range map[string]string{
		"/v1/a?b=/c": "/v1/a", "/v1/a%2Fb": "/v1/a%2Fb", "/v1/é": "/v1/%C3%A9", "http://host/v1/a": "/v1/a",
	} {
		var found Attributes
		http.StripPrefix("/v1", http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			found, _, _ = client.describe(r)
		})).ServeHTTP(nil, httptest.NewRequest("get", target, nil))
		equal(t, found, Attributes{"method": "GET", "path": path, "ip": "192.0.2.1", "tier": "pro"})
	}
	rewritten := httptest.NewRequest("GET", "/old", nil)
	rewritten.URL.Path = "/new"
	equal(t, wholePath(rewritten), "/new")
}

// The last place is taken while a request is checked and while it waits, and is then free again.
func TestDelayedRequestsAreBounded(t *testing.T) {
	m := newMock(t)
	client, _ := newClient(t, m)
	client.delayed.Store(delayedMax - 1)
	handler := client.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { io.Copy(w, r.Body) }))
	post := func() (string, error) {
		w := httptest.NewRecorder()
		handler.ServeHTTP(w, httptest.NewRequest("POST", "/", strings.NewReader("body")))
		return w.Body.String(), nil
	}
	first := start(post)
	patient := m.expect(opCheck)
	start(post)
	other := m.expect(opCheck)
	equal(t, []uint16{patient.flags & flagCanWait, other.flags & flagCanWait}, []uint16{flagCanWait, 0})
	began := time.Now()
	m.answer(other, "answer_rendered")
	m.answer(patient, "answer_delayed")
	equal(t, must(first()), "body")
	equal(t, time.Since(began) >= 250*time.Millisecond, true)
	until(func() bool { return client.delayed.Load() == delayedMax-1 })
}
