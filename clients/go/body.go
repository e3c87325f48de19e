package tollkeeper

// This file buffers the request body, so that the Attributes and Costs callbacks can read the body
// without consuming it for the handler.

import (
	"bytes"
	"errors"
	"io"
	"net/http"
)

// keptBytesMax limits how much of a body the callbacks can read. If a callback reads more, the
// middleware responds with 413.
const keptBytesMax = 16 << 20

var errTooLarge = errors.New("the body is too large to be kept")

// keptBody is a reader that records the bytes read from source.
type keptBody struct {
	source io.Reader
	kept   []byte
}

func (b *keptBody) Read(into []byte) (int, error) {
	if b.isTooLarge() {
		return 0, errTooLarge
	}
	count, err := b.source.Read(into)
	b.kept = append(b.kept, into[:count]...)
	return count, err
}

func (b *keptBody) isTooLarge() bool { return len(b.kept) > keptBytesMax }

// withKeptBody calls function, then rewinds r.Body so that the handler can read the whole body.
func withKeptBody[T any](r *http.Request, function func(*http.Request) (T, error)) (T, error) {
	original := r.Body
	if original == nil || original == http.NoBody {
		return function(r)
	}
	body := &keptBody{source: original}
	r.Body = io.NopCloser(body)
	result, err := function(r)
	if r.Body = original; len(body.kept) > 0 {
		r.Body = struct {
			io.Reader
			io.Closer
		}{io.MultiReader(bytes.NewReader(body.kept), original), original}
	}
	if body.isTooLarge() {
		err = errTooLarge
	}
	return result, err
}
