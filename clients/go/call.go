package tollkeeper

// This file implements retries, failover between nodes, and the circuit breaker that detects an
// outage and the recovery from it.

import (
	"context"
	"errors"
	"fmt"
	"time"
)

const (
	callsMax = 10_000
	// roundPause is the backoff after an attempt has failed on every node.
	roundPause = 25 * time.Millisecond
	probeEvery = 100 * time.Millisecond
	// Servers throttle addresses that send invalid tokens, so probe less often after ErrRefused.
	probeRefusedEvery = time.Second
)

// call is the state of one client operation across all of its attempts.
type call struct {
	client *Client
	ctx    context.Context
	// evenIfDown bypasses the circuit breaker, to release a permit or cancel a reservation.
	evenIfDown bool
	// exactOnly disables local fallback, for operations that a node cannot decide locally.
	exactOnly bool
	// mayBeCharged is set once the outcome of any attempt is unknown.
	mayBeCharged bool
	// kept, if not nil, takes ownership of the call's idempotency key.
	kept *keptID
	// sent, if not nil, is called whenever the request is queued on a connection, and whenever the
	// request has failed on every node.
	sent func()

	// State of the current attempt.
	node       int
	connection *connection
	startedAt  time.Time
	timer      *time.Timer // fires at endsAt
	endsAt     time.Time
	local      *localSpell // set if the attempt requests local fallback
	inDoubt    bool        // set if the attempt may have been charged
}

// run calls try on each node in turn until an attempt succeeds, the error is not retryable, or the
// timeout expires.
func (k *call) run(try func() error) error {
	c := k.client
	if err := k.ctx.Err(); err != nil {
		return k.cancelled()
	}
	if down := c.down.Load(); down != nil && !k.evenIfDown {
		return *down
	}
	defer c.calls.Add(-1)
	if c.calls.Add(1) > callsMax {
		return errFull
	}
	answers, deadline := c.answers.Load(), time.Now().Add(c.config.Timeout)
	lastWithin := time.Until(k.before(deadline)) / 4
	var failure error
	for tries := 1; ; tries++ {
		node, within := k.plan(deadline, lastWithin)
		err := k.tryAt(node, within, try)
		switch {
		case err == nil:
			c.answers.Add(1)
			return nil
		case c.life.Err() != nil:
			return errClosed
		case k.ctx.Err() != nil:
			return k.cancelled()
		case k.isFinal(err):
			if codeOf(err) != 0 {
				c.answers.Add(1)
			}
			return err
		}
		c.leave(k.node)
		if !errors.Is(failure, ErrRefused) {
			failure = fmt.Errorf("%w (at %s)", err, c.nodes[k.node].address)
		}
		if k.noteFailure(err) {
			break
		}
		if tries%len(c.nodes) == 0 {
			if errors.Is(failure, ErrRefused) {
				break
			}
			if k.sent != nil {
				k.sent()
			}
			sleep(k.ctx, min(roundPause, time.Until(deadline)))
		}
		if time.Until(deadline) <= 0 {
			break
		}
	}
	if c.answers.Load() == answers && c.lastResort() < 0 {
		c.goDown(failure)
	}
	return failure
}

func (k *call) tryAt(node int, within time.Duration, try func() error) error {
	c := k.client
	k.node, k.connection = node, c.nodes[node].connection(c.life, &c.config, c.secrets)
	k.startedAt, k.inDoubt = time.Now(), false
	k.endsAt, k.timer = k.startedAt.Add(within), time.NewTimer(within)
	defer k.timer.Stop()
	err := k.wait(k.connection.ready)
	if err == nil {
		_, _, err = k.connection.state()
	} else if errors.Is(err, errSilent) && k.connection.rejection != nil {
		// A server delays each handshake after a wrong token. That delay must not look like an
		// outage, because the client would fail open.
		err = k.connection.rejection
	} else if _, has := k.ctx.Deadline(); has {
		c.leave(node) // Otherwise, calls with short deadlines would never fail over from an unresponsive node.
	}
	if err != nil {
		return err
	}
	return try()
}

// isFinal reports whether err concerns the request itself, so that retrying on another node would
// give the same result.
func (k *call) isFinal(err error) bool {
	if errors.Is(err, ErrRefused) {
		_, _, ofConnection := k.connection.state()
		return !errors.Is(ofConnection, ErrRefused) && !errors.Is(err, k.connection.rejection)
	}
	return errors.Is(err, ErrBadRequest) || errors.Is(err, errInDoubt) || codeOf(err) == codeTableFull || codeOf(err) == codeEnded
}

func (k *call) cancelled() error {
	if errors.Is(k.ctx.Err(), context.DeadlineExceeded) {
		return fmt.Errorf("%w: %w", ErrUnavailable, k.ctx.Err())
	}
	return k.ctx.Err()
}

// wait blocks until event fires, the attempt times out, or the call's context is done.
func (k *call) wait(event <-chan struct{}) error {
	select {
	case <-event:
		return nil
	case <-k.timer.C:
		return errSilent
	case <-k.ctx.Done():
		return k.ctx.Err()
	}
}

// exchange sends a request on the current attempt's connection and waits for the response. A
// successful response that arrives after the attempt has ended is passed to late, which may be nil.
func (k *call) exchange(request frame, late func(frame)) (frame, error) {
	e := k.connection.send(request)
	if k.sent != nil && request.op != opPrepare && request.op != opSession {
		k.sent()
	}
	if err := k.wait(e.done); err != nil {
		if k.connection.withdraw(e) {
			k.leaveIfSilent()
		} else {
			try := *k
			go try.awaitLate(e, late)
		}
		return frame{}, err
	}
	if e.err != nil {
		return frame{}, e.err
	}
	err := e.answer.failure(request.op)
	// When a token is replaced, its connections stay open but lose their permissions.
	if err != nil && codeOf(err) == codeForbidden && k.client.secrets.isRotated(k.connection.token) {
		k.connection.retire(errRotated)
		return frame{}, errRotated
	}
	return e.answer, err
}

// awaitLate waits for the response to an abandoned request. The request must be in flight.
func (k *call) awaitLate(e *exchange, late func(frame)) {
	for {
		select {
		case <-e.done:
			if late != nil && e.err == nil && e.answer.failure(e.request.op) == nil {
				late(e.answer)
			}
			return
		case <-time.After(time.Until(k.endsAt)):
			k.leaveIfSilent()
			// A node that responded to other calls during this attempt may have hung since. Keep
			// checking: if the connection is at its in-flight limit, no later request can detect
			// the hang.
			k.startedAt = time.Now()
			k.endsAt = k.startedAt.Add(k.client.config.Timeout / 3)
		}
	}
}

// leaveIfSilent retires the connection and fails over if no response has arrived during the whole
// attempt. The peer may have disappeared without closing the connection.
func (k *call) leaveIfSilent() {
	c := k.client
	heardAt, _, err := k.connection.state()
	if err == nil && heardAt.Before(k.startedAt) && time.Since(k.startedAt) >= c.config.Timeout/4 {
		k.connection.retire(errRetired)
		c.leave(k.node)
	}
}

// prepare fetches and caches the API's handle.
func (k *call) prepare() (*handle, error) {
	answer, err := k.exchange(prepareFrame(k.client.config.API), nil)
	if err != nil {
		return nil, err
	}
	h, err := readHandle(answer)
	if err == nil {
		k.client.handle.Store(h)
	}
	return h, err
}

func (k *call) openSession() error {
	answer, err := k.exchange(frame{op: opSession}, nil)
	if err != nil {
		return err
	}
	one, err := readSession(answer)
	if err == nil {
		k.client.sessions.add(one)
	}
	return err
}

func (k *call) takeID() (id requestID, err error) {
	for err == nil {
		var opening <-chan struct{}
		if id, opening = k.client.sessions.take(); id.session != nil {
			break
		}
		if opening != nil {
			err = k.wait(opening)
		} else {
			err = k.openSession()
			k.client.sessions.opened()
		}
	}
	return id, err
}

// leave fails over from node to the next node, unless another call already has.
func (c *Client) leave(node int) {
	c.current.CompareAndSwap(int32(node), int32((node+1)%len(c.nodes)))
}

// goDown opens the circuit breaker: calls fail fast until a node grants a session or offers local
// fallback.
func (c *Client) goDown(why error) {
	if !c.down.CompareAndSwap(nil, &why) {
		return
	}
	outage, end := context.WithCancel(c.life)
	up := make(chan int, len(c.nodes))
	for node := range c.nodes {
		go c.probe(outage, node, up)
	}
	go func() {
		defer end()
		select {
		case node := <-up:
			c.current.Store(int32(node))
			c.answers.Add(1)
			c.log.flush()
			c.down.Store(nil)
		case <-outage.Done():
		}
	}()
}

// probe polls one node until the outage ends, and sends the node's index to up once it is usable.
func (c *Client) probe(outage context.Context, node int, up chan<- int) {
	k := call{client: c, ctx: outage}
	for outage.Err() == nil {
		err := k.tryAt(node, c.config.Timeout, func() error {
			if _, err := k.prepare(); err != nil {
				return err
			}
			return k.openSession()
		})
		if k.isResort(err) {
			c.beginLocal(node)
		}
		// A node that rejects the request is still up: the principal may only be permitted to peek.
		if err == nil || k.isFinal(err) || k.isResort(err) {
			up <- node
			return
		}
		pause := probeEvery
		if errors.Is(err, ErrRefused) {
			pause = probeRefusedEvery
			if down := c.down.Load(); down != nil {
				c.down.CompareAndSwap(down, &err)
			}
		}
		sleep(outage, pause)
	}
}

// sleep waits for duration, and returns false if ctx is done first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return true
	case <-ctx.Done():
		return false
	}
}
