package tollkeeper

// This file lets a delayed request wait for its turn in the middleware.

import (
	"bytes"
	"io"
	"net/http"
	"time"
)

const (
	// delayedMax is the most requests that wait for their turn, or have told the server that they can.
	delayedMax = 10_000
	// readAheadBytesMax is the longest body that is read while its request waits.
	readAheadBytesMax = 16 << 10
)

// takePlace returns CanWait if there is room for one more delayed request. Call freePlace in any case.
func (c *Client) takePlace() Option {
	if c.delayed.Add(1) > delayedMax {
		return 0
	}
	return CanWait
}

func (c *Client) freePlace() { c.delayed.Add(-1) }

// awaitTurn waits for the delay, and frees the request's place. It returns the request to serve,
// or nil if its context has ended.
func (c *Client) awaitTurn(r *http.Request, delay time.Duration) *http.Request {
	dueAt := time.Now().Add(delay)
	// A caller that sends its body slowly must not keep the place beyond its turn.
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

// readAhead buffers a short body. Over HTTP/1, net/http notices only after the body that a caller
// has left. With Expect, a read would send 100 Continue, which is for the application to decide.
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

// failedReader gives the application the error of a read ahead.
type failedReader struct{ err error }

func (f failedReader) Read([]byte) (int, error) { return 0, f.err }
