package tollkeeper

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
)

// response wraps the application's [http.ResponseWriter] to intercept the status before it is sent.
type response struct {
	http.ResponseWriter
	request  *http.Request
	header   http.Header // the policy's headers
	onStatus func(int)   // may be nil
	begun    bool
}

// begin adds the policy's headers and passes the final status to onStatus. Only the first call has
// an effect.
func (w *response) begin(status int) {
	if w.begun {
		return
	}
	w.begun = true
	// Add the policy's headers as late as possible: httputil.ReverseProxy appends to existing
	// headers, and clears them after a 1xx response.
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

// ReadFrom implements [io.ReaderFrom], so that net/http can still send files without copying.
func (w *response) ReadFrom(from io.Reader) (int64, error) {
	var first int64
	if !w.begun {
		// Do not commit to a status until there is a byte to send, because the source may fail
		// first.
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

// CloseNotify implements [http.CloseNotifier] for frameworks that still require it.
func (w *response) CloseNotify() <-chan bool {
	closed := make(chan bool, 1)
	context.AfterFunc(w.request.Context(), func() { closed <- true })
	return closed
}

// Unwrap gives [http.ResponseController] access to deadlines and full-duplex mode.
func (w *response) Unwrap() http.ResponseWriter { return w.ResponseWriter }
