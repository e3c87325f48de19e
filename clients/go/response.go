package tollkeeper

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
)

// response is the writer that the application gets. It sees the status before the caller does.
type response struct {
	http.ResponseWriter
	request  *http.Request
	header   http.Header // the policy's headers
	onStatus func(int)   // may be nil
	begun    bool
}

// begin notes the final status. Only the first call counts.
func (w *response) begin(status int) {
	if w.begun {
		return
	}
	w.begun = true
	// The policy's headers come last: httputil.ReverseProxy adds to those that it finds, and clears
	// them after a 1xx.
	for name, values := range w.header {
		if _, ok := w.Header()[name]; !ok {
			w.Header()[name] = values
		}
	}
	if w.onStatus != nil {
		w.onStatus(status)
	}
}

func (w *response) WriteHeader(status int) {
	if status >= http.StatusOK || status == http.StatusSwitchingProtocols {
		w.begin(status)
	}
	w.ResponseWriter.WriteHeader(status)
}

func (w *response) Write(b []byte) (int, error) {
	w.begin(http.StatusOK)
	return w.ResponseWriter.Write(b)
}

// ReadFrom lets net/http send files without copying them.
func (w *response) ReadFrom(from io.Reader) (int64, error) {
	var first int64
	if !w.begun {
		// The status is open until there is a byte to send: the source may fail before that.
		var err error
		if first, err = io.Copy(struct{ io.Writer }{w}, io.LimitReader(from, 512)); err != nil || first < 512 {
			return first, err
		}
	}
	rest, err := io.Copy(w.ResponseWriter, from)
	return first + rest, err
}

func (w *response) Flush() { _ = w.FlushError() }

func (w *response) FlushError() error {
	w.begin(http.StatusOK)
	return http.NewResponseController(w.ResponseWriter).Flush()
}

func (w *response) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	socket, buffers, err := http.NewResponseController(w.ResponseWriter).Hijack()
	if err == nil {
		w.begin(http.StatusSwitchingProtocols)
	}
	return socket, buffers, err
}

// CloseNotify is for frameworks that still assert that a writer has it.
func (w *response) CloseNotify() <-chan bool {
	closed := make(chan bool, 1)
	context.AfterFunc(w.request.Context(), func() { closed <- true })
	return closed
}

// Unwrap lets [http.ResponseController] reach deadlines and full duplex.
func (w *response) Unwrap() http.ResponseWriter { return w.ResponseWriter }
