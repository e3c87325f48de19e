package tollkeeper

// This file lets the functions for attributes and costs read the body, and keeps it for the handler.

import (
	"bytes"
	"errors"
	"io"
	"net/http"
)

// keptBytesMax is the most that the functions can read. A caller who sends them more gets 413.
const keptBytesMax = 16 << 20

var errTooLarge = errors.New("the body is too large to be kept")

// keptBody remembers what has been read from it.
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

// withKeptBody calls a function that may read r's body. Afterwards the body is unread again.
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
