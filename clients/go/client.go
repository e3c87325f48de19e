// Package tollkeeper provides a client and net/http middleware for the Tollkeeper rate limiter.
//
// Create one [Client] for each API in the policy, and share the client between goroutines. Wrap a
// handler with [Client.Middleware], or call [Client.Check] directly.
package tollkeeper

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

// Attributes describe a request, for example {"method": "GET", "path": "/search", "customer":
// "ada"}. Attributes that the policy does not use are ignored.
type Attributes map[string]string

// Costs maps meter names to units. An omitted meter defaults to 1 for "requests" and to 0
// otherwise. Meters that the policy does not use are ignored, and reservations log a warning about
// them.
type Costs map[string]int64

// Option modifies the behavior of [Client.Check] or [Client.Peek].
type Option uint16

// CanWait lets a bucket limit that is configured with a delay postpone a request instead of denying
// it. The caller must then wait for [Decision.Delay] before starting the request.
//
// CanWait also makes [Client.Check] block while a concurrency limit with a delay has no free
// permit. That wait does not count against [Config.Timeout], and never fails open: if no decision
// arrives, or the context's deadline expires, the result is a denial.
const CanWait Option = flagCanWait

func flagsOf(options []Option) uint16 {
	if slices.Contains(options, CanWait) {
		return flagNumbers | flagCanWait
	}
	return flagNumbers
}

// Decision is the result of a rate limit check, including the HTTP response for the end user.
type Decision struct {
	// Allowed reports whether the request may proceed.
	Allowed bool
	// FailedOpen reports whether the request was allowed without an exact decision.
	FailedOpen bool
	// Local reports whether a node allowed or denied the request by local fallback, because an
	// exact decision was unavailable.
	Local bool
	// Binding is the name of the limit that determined the decision, if any.
	Binding string
	// RetryAfter is how long to wait before retrying a denied request, or 0 if unknown.
	RetryAfter time.Duration
	// Delay is how long to wait before starting an allowed request. Delay is 0 without [CanWait].
	Delay time.Duration
	// Never reports whether the request would still be denied after any amount of waiting.
	Never bool
	// Limits holds the state of each applicable limit, keyed by "NAME", or by "NAME.WINDOW" if the
	// limit has several windows.
	Limits map[string]Limit
	// Account and Tier come from the request's identity, if the policy defines them.
	Account, Tier string
	// Status, Header and Body are the HTTP response for a denied request. Also add Header to the
	// response for an allowed request.
	Status int
	Header http.Header
	Body   []byte
	// Permit is non-nil if the check acquired units of a concurrency limit.
	Permit *Permit
	// Reservation is non-nil if [Client.Reserve] reserved units.
	Reservation *Reservation

	policy, logIndex uint64
	clusterTime      uint64
	unmatched        bool
	fromMemory       bool
	waiter           *waiter // set if the denial is provisional
}

// Limit is the state of one limit after a decision. A value of [math.MaxInt64] means unlimited.
type Limit struct {
	Allowed          bool
	Limit, Remaining int64
	RetryAfter       time.Duration
}

// Client checks requests for one API against a Tollkeeper server or cluster. A Client is safe for
// concurrent use by multiple goroutines.
type Client struct {
	isOff    bool // TOLLKEEPER_OFF is set, so the middleware skips all checks
	config   Config
	nodes    []*node
	life     context.Context
	end      context.CancelCauseFunc
	log      warnings
	sessions sessions
	secrets  *credentials
	target   string // the servers and the API name, without the class

	settlements settlements

	preference preference
	drain      drain
	handle     atomic.Pointer[handle]     // nil until a server has responded
	refreshing atomic.Bool                // set during a background refresh of the handle
	current    atomic.Int32               // index of the current node
	calls      atomic.Int32               // calls in progress
	delayed    atomic.Int32               // requests that are being checked or delayed
	errands    atomic.Int32               // releases and reports running in the background
	answers    atomic.Uint64              // calls that have received a response
	down       atomic.Pointer[error]      // cause of the outage while the circuit breaker is open
	local      atomic.Pointer[localSpell] // set during local fallback
}

// New creates a client and starts connecting in the background. New returns an error only if the
// configuration is invalid, not if the servers are unreachable.
func New(config Config) (*Client, error) {
	if err := config.complete(); err != nil {
		return nil, fmt.Errorf("tollkeeper: %w", err)
	}
	secrets, err := newCredentials(&config)
	if err != nil {
		return nil, fmt.Errorf("tollkeeper: %w", err)
	}
	isOff, err := isSwitchedOff()
	if err != nil {
		return nil, fmt.Errorf("tollkeeper: %w", err)
	}
	api, _, _ := strings.Cut(config.API, "/")
	c := &Client{config: config, isOff: isOff, log: warnings{logger: config.Logger, api: config.API}, secrets: secrets}
	c.target = strings.Join(config.Servers, ",") + " " + api
	secrets.log = &c.log
	c.settlements.client = c
	c.life, c.end = context.WithCancelCause(context.Background())
	for _, address := range config.Servers {
		c.nodes = append(c.nodes, &node{address: address})
	}
	if !isOff {
		c.refresh()
	}
	return c, nil
}

// Close closes the client's connections. Close first waits up to [Config.Timeout] for pending
// settlements and for the middleware's background releases and reports, and logs each settlement
// that is still pending. Subsequent calls fail with [ErrUnavailable].
func (c *Client) Close() error {
	deadline := time.Now().Add(c.config.Timeout)
	for (c.errands.Load() > 0 || !c.settlements.isEmpty()) && time.Now().Before(deadline) {
		time.Sleep(time.Millisecond)
	}
	c.end(errClosed)
	c.settlements.close()
	c.log.flush()
	return nil
}

// Check decides whether a request is allowed and charges its costs. Pass nil for the default costs.
// A denial is not an error.
//
// The returned decision is valid even if the error is not nil, and the client logs the error. With
// [ErrUnavailable], the decision fails open or closed according to the policy's when_unavailable
// setting. With [ErrBadRequest] or [ErrRefused], the decision is a denial with status 400 or 500
// respectively. If ctx is cancelled, the decision is a denial and nothing is logged.
func (c *Client) Check(ctx context.Context, attributes Attributes, costs Costs, options ...Option) (Decision, error) {
	q := question{op: opCheck, flags: flagsOf(options), attributes: attributes, Costs: costs}
	d, err := c.decide(ctx, q)
	if d.waiter != nil {
		return c.awaitPermit(ctx, q, d)
	}
	return d, err
}

// Peek is like [Client.Check], but does not charge any limit.
func (c *Client) Peek(ctx context.Context, attributes Attributes, costs Costs, options ...Option) (Decision, error) {
	return c.decide(ctx, question{op: opPeek, flags: flagsOf(options), attributes: attributes, Costs: costs})
}

// Reserve is like [Client.Check], but reserves an estimate for a request whose actual costs are not
// yet known. Finish with [Reservation.Settle] or [Reservation.Cancel].
func (c *Client) Reserve(ctx context.Context, attributes Attributes, estimate Estimate) (Decision, error) {
	return c.decide(ctx, question{op: opReserve, flags: flagNumbers, attributes: attributes, Estimate: estimate})
}

// Report charges the limits that count a request only after its response is known. Pass the same
// attributes as for the check, plus "status".
func (c *Client) Report(ctx context.Context, attributes Attributes, costs Costs) error {
	return c.report(&call{client: c, ctx: ctx}, attributes, costs)
}

// Reset clears the counters that match the attributes. If limit is not empty, only that limit is
// reset: "NAME", or "NAME.WINDOW" if the limit has several windows. Reset requires the "adjust"
// permission.
func (c *Client) Reset(ctx context.Context, attributes Attributes, limit string) error {
	return c.amend(&call{client: c, ctx: ctx}, question{op: opSet, attributes: attributes, limit: limit})
}

func (c *Client) report(k *call, attributes Attributes, costs Costs) error {
	return c.amend(k, question{op: opReport, attributes: attributes, Costs: costs})
}

func (c *Client) amend(k *call, q question) error {
	return c.ask(k, &q, nil, func(answer frame, _ *handle) error {
		_, err := readFirst(answer)
		return err
	})
}

// decide requests a decision from a server, and returns the fallback decision if the call fails.
func (c *Client) decide(ctx context.Context, q question) (Decision, error) {
	d, err := c.requestDecision(&call{client: c, ctx: ctx}, q)
	if err != nil {
		return c.fallback(err), err
	}
	return d, nil
}

// requestDecision returns a server's decision, which may be a provisional denial.
func (c *Client) requestDecision(k *call, q question) (Decision, error) {
	var d Decision
	var kept [16]byte
	var keptWaiter *waiter
	finished := make(chan struct{})
	defer close(finished)
	late := func(answer frame, h *handle, from *connection) {
		// Wait for the call to finish, because a retry may return the same permit or reservation.
		<-finished
		other, err := readDecision(answer, h)
		if err == nil && other.waiter != nil {
			other.waiter.connection = from
			other.waiter.leaveUnless(keptWaiter)
		} else if err == nil && other.held() != kept {
			if keptWaiter == nil || !keptWaiter.kept.claims(other) {
				c.giveBack(other)
			}
		}
	}
	q.flags |= flagRendered | flagDeadline
	err := c.ask(k, &q, late, func(answer frame, h *handle) (err error) {
		if d, err = readDecision(answer, h); err != nil {
			return err
		}
		if d.FailedOpen && d.logIndex == 0 && !d.Local && k.local == nil && k.connection.node != 0 {
			return errFailedOpen // Retry, because another node may have a quorum.
		}
		if d.waiter != nil && k.mayBeCharged && k.kept == nil {
			k.kept = &keptID{ended: make(chan struct{})}
		}
		c.preference.note(&d)
		if d.logIndex != 0 {
			c.endLocal(k.local)
		}
		if (!d.FailedOpen || d.Local) && d.policy != h.policy {
			c.refresh()
		}
		return nil
	})
	if err != nil {
		return Decision{}, err
	}
	if d.waiter != nil {
		d.waiter.node, d.waiter.connection, keptWaiter = k.node, k.connection, d.waiter
		d.waiter.kept = k.kept
	}
	switch {
	case q.flags&flagResumed != 0 && d.FailedOpen && d.logIndex == 0:
		return Decision{}, errFailedOpen
	case d.FailedOpen && d.Local:
		c.log.warn(passedLocally, errLocal)
	case d.FailedOpen:
		c.log.warn(failedOpen, errFailedOpen)
	case !d.Local:
		c.log.decided()
	}
	kept = d.held()
	c.adopt(d)
	if d.Reservation != nil {
		c.log.unknownMeters(q.Estimate, d.Reservation.meters)
	}
	return d, nil
}

// ask sends q, with retries, until read accepts a response. All attempts share one idempotency key.
// A local fallback attempt omits the key unless an earlier attempt may have been charged.
func (c *Client) ask(k *call, q *question, late func(frame, *handle, *connection), read func(frame, *handle) error) error {
	h := c.handle.Load()
	if h != nil && c.down.Load() != nil {
		if _, err := q.frame(h); err != nil {
			return err // An invalid request must not fail open during an outage.
		}
	}
	var id requestID
	var doubtedAt [16]byte // instance that received the last attempt with an unknown outcome
	if k.kept != nil {
		id, k.mayBeCharged = k.kept.id, true
	}
	defer func() {
		if k.kept != nil {
			k.kept.id = id
		} else {
			c.sessions.free(id)
		}
	}()
	once := func() (err error) {
		if err = k.awaitDrain(q.op); err != nil {
			return err
		}
		if h == nil {
			if h, err = k.prepare(); err != nil {
				h = nil
				return err
			}
		}
		q.flags &^= flagRequestID | flagLastTry
		if k.local != nil {
			q.flags, id.mayForget = q.flags|flagLastTry, false
		} else if id.session == nil && q.needsSession() {
			if id, err = k.takeID(); err != nil {
				return err
			}
		}
		if id.session != nil && (k.local == nil || k.mayBeCharged) {
			q.flags, q.session, q.sequence = q.flags|flagRequestID, id.session.number, id.sequence
		}
		q.deadline = time.Until(k.before(k.endsAt))
		request, err := q.frame(h)
		if err != nil {
			return err
		}
		if id.mayForget && q.op == opCheck {
			request.flags |= flagMayForgetID
		}
		id.mayForget = false
		asked, connection := h, k.connection
		answer, err := k.exchangeAskingLeader(request, func(answer frame) {
			if late != nil {
				late(answer, asked, connection)
			}
		})
		if err == nil {
			err = read(answer, h)
		}
		k.inDoubt = err != nil && mayHaveCharged(err)
		if k.inDoubt {
			k.mayBeCharged, doubtedAt = true, k.connection.instance
		}
		return err
	}
	return k.run(func() (err error) {
		// Three attempts, because a server restart can invalidate both the handle and the session.
		for range 3 {
			switch err = once(); codeOf(err) {
			case codeStaleHandle, codeUnknownHandle:
				h = nil
			case codeUnknownSession, codeStaleSequence:
				if q.adjustment.RequestID != "" {
					return fmt.Errorf("%w: another request has used the id %q", ErrBadRequest, q.adjustment.RequestID)
				}
				c.sessions.forget(id.session)

				// Retrying with a new idempotency key could charge twice. Do so only on a server
				// with different counters, and never for an adjustment or a waiting check.
				mayStartAnew := k.connection.instance != doubtedAt && q.op != opAdjust && q.flags&flagResumed == 0
				if k.mayBeCharged && !mayStartAnew {
					return fmt.Errorf("%w: %w", errInDoubt, err)
				}
				id = requestID{}
			default:
				return err
			}
		}
		return err
	})
}

// refresh fetches the handle again in the background. A new policy can change when_unavailable or
// start counting reports without invalidating the old handle.
func (c *Client) refresh() {
	if !c.refreshing.CompareAndSwap(false, true) {
		return
	}
	go func() {
		defer c.refreshing.Store(false)
		k := call{client: c, ctx: c.life}
		err := k.run(func() error {
			_, err := k.prepare()
			return err
		})
		if err != nil && c.life.Err() == nil {
			c.log.warn(notPrepared, err)
		}
	}()
}

// fallback builds and logs the decision for a call that failed with err.
func (c *Client) fallback(err error) Decision {
	d := Decision{Status: http.StatusServiceUnavailable, Header: http.Header{}}
	passes := c.config.WhenUnavailable != Deny
	if h := c.handle.Load(); h != nil {
		passes, d.Status, d.Header = h.failsOpen, h.deniedStatus, h.staticHeaders.Clone()
	}
	switch {
	case errors.Is(err, ErrBadRequest):
		c.log.warn(badRequest, err)
		d.Status = http.StatusBadRequest
	case errors.Is(err, ErrRefused):
		c.log.warn(refused, err)
		d.Status = http.StatusInternalServerError
	case !errors.Is(err, ErrUnavailable): // The caller cancelled the call.
	case passes:
		c.log.warn(passed, err)
		return Decision{Allowed: true, FailedOpen: true, Status: http.StatusOK, Header: http.Header{}}
	default:
		c.log.warn(denied, err)
	}
	d.Header.Set("Content-Type", "text/plain; charset=utf-8")
	d.Body = []byte(http.StatusText(d.Status) + "\n")
	return d
}

// repeat sends an idempotent request, with retries, until read accepts a response.
func repeat[T any](k *call, request frame, read func(frame) (T, error)) (result T, err error) {
	err = k.run(func() error {
		answer, err := k.exchange(request, nil)
		if err == nil {
			result, err = read(answer)
		}
		return err
	})
	return result, err
}
