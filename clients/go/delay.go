package tollkeeper

// This file implements the middleware's wait for requests that a limit delays instead of denying.

import (
	"bytes"
	"io"
	"net/http"
	"time"
)

const (
	// delayedMax is the maximum number of requests that are delayed or are being checked with
	// CanWait.
	delayedMax = 10_000
	// readAheadBytesMax is the size of the largest body that is buffered during a delay.
	readAheadBytesMax = 16 << 10
)

// takePlace counts the request as delayed, and returns CanWait unless that exceeds delayedMax. The
// caller must call freePlace in either case.
func (c *Client) takePlace() Option {
	if c.delayed.Add(1) > delayedMax {
		return 0
	}
	return CanWait
}

func (c *Client) freePlace() { c.delayed.Add(-1) }

// awaitTurn waits for delay and calls freePlace. awaitTurn returns the request to serve, or nil if
// the request's context is done.
func (c *Client) awaitTurn(r *http.Request, delay time.Duration) *http.Request {
	dueAt := time.Now().Add(delay)
	// Use a timer, so that a slow upload cannot count against delayedMax after its delay has ended.
	freeing := time.AfterFunc(delay, c.freePlace)
	r = readAhead(r)
	hasTurn := sleep(r.Context(), time.Until(dueAt)) && r.Context().Err() == nil
	if freeing.Stop() {
		c.freePlace()
	}
	if !hasTurn {
		return nil
	}
	return r
}

// readAhead buffers a small body, because on HTTP/1 net/http detects a client disconnect only after
// the body has been read. Requests with an Expect header are skipped: reading would send 100
// Continue, which is the application's decision.
func readAhead(r *http.Request) *http.Request {
	if r.ProtoMajor != 1 || r.ContentLength <= 0 || r.ContentLength > readAheadBytesMax || r.Header.Get("Expect") != "" {
		return r
	}
	head, err := io.ReadAll(io.LimitReader(r.Body, readAheadBytesMax))
	var rest io.Reader = r.Body
	if err != nil {
		rest = failedReader{err}
	}
	buffered := *r
	buffered.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(head), rest), r.Body}
	return &buffered
}

// startReadAhead runs readAhead in the background, so that a slow upload cannot stop a waiting
// check from renewing its place in the queue.
func startReadAhead(r *http.Request) <-chan *http.Request {
	buffered := make(chan *http.Request, 1)
	go func() { buffered <- readAhead(r) }()
	return buffered
}

// failedReader replays an error from readAhead to the application.
type failedReader struct{ err error }

func (f failedReader) Read([]byte) (int, error) { return 0, f.err }
