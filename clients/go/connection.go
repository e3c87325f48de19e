package tollkeeper

// This file implements the multiplexed connection to one node, which all calls share. A connection
// never retries a request.

import (
	"bufio"
	"container/list"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"
)

const (
	// inFlightMax is the maximum number of requests that have been written and await a response.
	// Further requests are queued, and are removed from the queue if their call times out or is
	// cancelled. WAIT requests do not count.
	inFlightMax = 256
	// tokenDelayMax is how long a server may delay its response to a handshake with a token.
	tokenDelayMax = 2 * time.Second
)

// exchange is one request and its response on a connection.
type exchange struct {
	request frame
	queued  *list.Element // nil once the request has been written
	done    chan struct{} // closed when answer or err is set
	answer  frame
	err     error
}

type connection struct {
	ready    chan struct{} // closed when the handshake succeeds or fails
	greeting               // set before ready is closed
	token    string        // set before ready is closed
	wake     chan struct{} // signals the writer to check the queue
	life     context.Context
	close    context.CancelCauseFunc
	// rejection is the certificate or token error that ended the node's previous connection, or nil.
	rejection error

	mu       sync.Mutex
	queue    list.List
	inFlight map[uint64]*exchange
	waits    int // WAIT requests in inFlight
	heardAt  time.Time
	err      error // why the connection stopped accepting requests
	failedAt time.Time
}

// connect opens a connection in the background. Cancelling life closes the connection.
func connect(life context.Context, address string, config *Config, secrets *credentials) *connection {
	c := &connection{ready: make(chan struct{}), wake: make(chan struct{}, 1), inFlight: map[uint64]*exchange{}}
	c.life, c.close = context.WithCancelCause(life)
	go func() {
		socket, err := c.open(address, config, secrets)
		if err != nil {
			c.end(err)
			close(c.ready)
			return
		}
		close(c.ready)
		go c.write(socket)
		c.end(c.read(bufio.NewReaderSize(socket, 1<<15)))
	}()
	return c
}

func (c *connection) open(server string, config *Config, secrets *credentials) (net.Conn, error) {
	deadline := time.Now().Add(max(config.Timeout, time.Second))
	secure, token := secrets.renewed()
	c.token = token
	if token != "" {
		deadline = deadline.Add(tokenDelayMax)
	}
	network, address := endpoint(server)
	plain, err := (&net.Dialer{Deadline: deadline}).DialContext(c.life, network, address)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(c.life, func() { _ = plain.Close() })
	socket := plain
	if secure != nil && network == "tcp" {
		settings := secure.Clone()
		if settings.ServerName == "" {
			settings.ServerName, _, _ = net.SplitHostPort(address)
		}
		socket = tls.Client(plain, settings)
	}
	_ = socket.SetDeadline(deadline) // If this fails, the write below also fails.
	hello := helloFrame("tollkeeper-go", token)
	hello.flags |= flagSubjects | flagMayReorder | flagPermitWaits
	if _, err := socket.Write(hello.appendTo(nil, 1)); err != nil {
		return nil, err
	}
	answer, _, err := readFrame(socket)
	if err == nil {
		err = answer.failure(opHello)
	}
	if err != nil {
		return nil, err
	}
	if c.greeting, err = readGreeting(answer); err != nil {
		return nil, err
	}
	return socket, socket.SetDeadline(time.Time{})
}

func readFrame(from io.Reader) (f frame, callID uint64, err error) {
	var header [headerBytes]byte
	if _, err := io.ReadFull(from, header[:]); err != nil {
		return f, 0, err
	}
	length := le.Uint32(header[:])
	if length < headerBytes || length > answerBytesMax {
		return f, 0, errDamaged
	}
	f = frame{le.Uint16(header[4:]), le.Uint16(header[6:]), make([]byte, length-headerBytes)}
	_, err = io.ReadFull(from, f.body)
	return f, le.Uint64(header[8:]), err
}

// read dispatches responses to their requests until the connection ends.
func (c *connection) read(from io.Reader) error {
	for {
		answer, callID, err := readFrame(from)
		switch {
		case err != nil:
			return err
		case answer.op == opGoAway:
			c.retire(errRetired)
		case answer.op == opError && callID == 0:
			// Flatten this connection-level error, so that no call mistakes it for its own
			// response.
			return errors.New(answer.failure(0).Error())
		}
		c.mu.Lock()
		if e := c.inFlight[callID]; e != nil {
			delete(c.inFlight, callID)
			if e.request.op == opWait {
				c.waits--
			}
			c.heardAt, e.answer = time.Now(), answer
			close(e.done)
		}
		if c.queue.Len() > 0 {
			c.wakeWriter()
		}
		drained := c.err != nil && len(c.inFlight) == 0
		c.mu.Unlock()
		if drained {
			return errRetired
		}
	}
}

// write sends queued requests until the connection ends, coalescing them into single writes.
func (c *connection) write(to io.Writer) {
	var buffer []byte
	for callID := uint64(1); ; {
		select {
		case <-c.life.Done():
			return
		case <-c.wake:
		}
		buffer = buffer[:0]
		c.mu.Lock()
		for c.queue.Len() > 0 {
			e := c.queue.Front().Value.(*exchange)
			if e.request.op == opWait {
				c.waits++
			} else if len(c.inFlight)-c.waits >= c.greeting.inFlight {
				break
			}
			c.queue.Remove(e.queued)
			callID++
			e.queued, c.inFlight[callID] = nil, e
			buffer = e.request.appendTo(buffer, callID)
		}
		c.mu.Unlock()
		if len(buffer) == 0 {
			continue
		}
		if _, err := to.Write(buffer); err != nil {
			c.close(err)
		}
	}
}

func (c *connection) wakeWriter() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// send queues a request. The server receives requests in the order that they were queued, except
// that a WAIT skips the queue, so that a backlog cannot make its waiter lapse.
func (c *connection) send(request frame) *exchange {
	e := &exchange{request: request, done: make(chan struct{})}
	c.mu.Lock()
	defer c.mu.Unlock()
	if e.err = c.err; e.err != nil {
		close(e.done)
		return e
	}
	if request.op == opWait {
		e.queued = c.queue.PushFront(e)
	} else {
		e.queued = c.queue.PushBack(e)
	}
	c.wakeWriter()
	return e
}

// withdraw removes a request from the queue, and reports whether the request was still queued.
func (c *connection) withdraw(e *exchange) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e.queued == nil {
		return false
	}
	c.queue.Remove(e.queued)
	e.queued = nil
	return true
}

// state returns the time of the last response, and when and why the connection stopped accepting
// requests.
func (c *connection) state() (heardAt, failedAt time.Time, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.heardAt, c.failedAt, c.err
}

// retire rejects queued and new requests, but keeps the connection open for in-flight requests.
func (c *connection) retire(why error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil {
		c.err, c.failedAt = why, time.Now()
	}
	for c.queue.Len() > 0 {
		e := c.queue.Remove(c.queue.Front()).(*exchange)
		e.queued, e.err = nil, why
		close(e.done)
	}
}

// end closes the connection and fails all queued and in-flight requests.
func (c *connection) end(why error) {
	c.close(why)
	why = classify(context.Cause(c.life))
	c.retire(why)
	c.mu.Lock()
	defer c.mu.Unlock()
	for callID, e := range c.inFlight {
		delete(c.inFlight, callID)
		e.err = why
		close(e.done)
	}
}

// classify wraps a connection error in ErrRefused or ErrUnavailable.
func classify(err error) error {
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err)
	alert, isOpError := errors.AsType[*net.OpError](err)
	switch {
	case errors.Is(err, ErrRefused), errors.Is(err, ErrUnavailable):
		return err
	case isUntrusted, isOpError && alert.Op == "remote error":
		return fmt.Errorf("%w: %w", ErrRefused, err)
	}
	return fmt.Errorf("%w: %w", ErrUnavailable, err)
}
