package tollkeeper

// This file implements permits and reservations, the resources that a decision can hold.

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"time"
)

// Permit holds units of concurrency limits until the permit is released or its lease expires.
// Methods on a nil Permit are no-ops, so callers do not need a nil check.
type Permit struct {
	// ID identifies the permit on the server.
	ID [16]byte
	// Lease is how long the permit is valid, measured from the decision.
	Lease time.Duration

	client *Client
}

// Release returns the permit's units to their limits. Release is idempotent.
func (p *Permit) Release(ctx context.Context) error {
	if p == nil {
		return nil
	}
	return p.release(&call{client: p.client, ctx: ctx})
}

func (p *Permit) release(k *call) error {
	_, err := repeat(k, frame{op: opRelease, body: p.ID[:]}, readFirst)
	return err
}

// Renew restarts the lease and returns its duration, or 0 if the permit has expired or been
// released.
func (p *Permit) Renew(ctx context.Context) (time.Duration, error) {
	if p == nil {
		return 0, nil
	}
	lease, err := repeat(&call{client: p.client, ctx: ctx}, renewFrame(p.ID), readFirst)
	return time.Duration(lease), err
}

// Estimate specifies the units and the lease to request for a reservation.
type Estimate struct {
	// Costs is the number of units to reserve on each meter.
	Costs Costs
	// AtLeast is the minimum acceptable grant for each listed meter, if the full cost does not fit.
	AtLeast Costs
	// Lease is the time allowed for settling the reservation, from 1ms to 12 hours. The default is
	// 10 minutes for [Client.Reserve], and the original lease for [Reservation.Prolong].
	Lease time.Duration
}

// Reservation holds units for a request whose actual costs are not yet known. An allowed request
// may have no reservation, for example if no limit applies. Methods on a nil Reservation succeed
// without contacting a server.
//
// If Settle or Cancel fails with [ErrUnavailable] or because its context is done, the client
// retries in the background until [Client.Close]. Only the first call to Settle or Cancel takes
// effect, and later calls resend the first request, so it is safe to defer Cancel.
type Reservation struct {
	// ID identifies the reservation on the server.
	ID [16]byte
	// Lease and Granted are the values at the time of the decision. See [Receipt] for updated
	// values.
	Lease   time.Duration
	Granted Costs

	client *Client
	meters []string
	ending *atomic.Pointer[settlement] // shared by all copies of the Reservation
}

// Receipt is the result of extending, settling or cancelling a reservation.
type Receipt struct {
	// State is the outcome of the operation.
	State State
	// Lease is the remaining time. Granted holds the totals for the meters passed to Prolong.
	Lease   time.Duration
	Granted Costs
}

// State is the state of a reservation, as reported in a [Receipt].
type State uint8

// Reservation states.
const (
	Open    State = 1 + iota // Prolong granted all or part of the increase.
	Denied                   // The increase does not fit. The totals are unchanged, but the lease restarts.
	Closed                   // Settle or Cancel closed the reservation.
	Expired                  // The lease had expired. Settle and Cancel still take effect.
	Unknown                  // The reservation was already closed, or the server no longer remembers it.
)

// Prolong extends the reservation: it restarts the lease and raises each meter in totals.Costs to
// the given amount. The amounts are totals, not increments.
func (r *Reservation) Prolong(ctx context.Context, totals Estimate) (Receipt, error) {
	if r == nil {
		return Receipt{State: Open, Lease: totals.Lease, Granted: totals.Costs}, nil
	}
	r.client.log.unknownMeters(totals, r.meters)
	return r.send(&call{client: r.client, ctx: ctx}, opProlong, totals)
}

// Settle finalizes the reservation with the actual costs. An omitted meter is charged the reserved
// amount.
func (r *Reservation) Settle(ctx context.Context, costs Costs) (Receipt, error) {
	return r.end(ctx, opSettle, Estimate{Costs: costs})
}

// Cancel closes the reservation and refunds its units.
func (r *Reservation) Cancel(ctx context.Context) (Receipt, error) {
	return r.end(ctx, opCancel, Estimate{})
}

func (r *Reservation) end(ctx context.Context, op uint16, e Estimate) (Receipt, error) {
	if r == nil {
		return Receipt{State: Closed}, nil
	}
	r.client.log.unknownMeters(e, r.meters)
	request, named, err := followUpFrame(op, r.ID, r.meters, e)
	if err != nil {
		return Receipt{}, err
	}

	own := &settlement{request: request, text: r.describe(op, named, e.Costs), beganAt: time.Now()}
	first := r.ending.Load()
	for first == nil {
		r.ending.CompareAndSwap(nil, own)
		first = r.ending.Load()
	}

	receipt, err := r.client.settlements.send(ctx, first)
	if err != nil && !isUnanswered(err) {
		// A rejected request changed nothing, so let the caller settle or cancel again.
		r.ending.CompareAndSwap(own, nil)
	}
	return receipt, err
}

func (r *Reservation) describe(op uint16, meters []string, costs Costs) string {
	if op == opCancel {
		return fmt.Sprintf("cancel %x", r.ID)
	}
	var text strings.Builder
	fmt.Fprintf(&text, "settle %x", r.ID)
	for _, meter := range meters {
		fmt.Fprintf(&text, " --cost %s=%d", meter, costs[meter])
	}
	return text.String()
}

func (r *Reservation) send(k *call, op uint16, e Estimate) (Receipt, error) {
	request, named, err := followUpFrame(op, r.ID, r.meters, e)
	if err != nil {
		return Receipt{}, err
	}
	return repeat(k, request, func(answer frame) (Receipt, error) { return readReceipt(answer, named) })
}

// held returns the id of the decision's permit or reservation, or all zeros if there is none.
func (d Decision) held() (id [16]byte) {
	switch {
	case d.Permit != nil:
		return d.Permit.ID
	case d.Reservation != nil:
		return d.Reservation.ID
	}
	return id
}

func (c *Client) adopt(d Decision) {
	if d.Permit != nil {
		d.Permit.client = c
	}
	if d.Reservation != nil {
		d.Reservation.client = c
		d.Reservation.ending = new(atomic.Pointer[settlement])
	}
}

// giveBack releases the decision's permit and cancels its reservation, in the background.
func (c *Client) giveBack(d Decision) {
	if d.Permit != nil {
		c.errand(notReleased, d.Permit.release)
	}
	if d.Reservation != nil {
		c.errand(notReleased, func(k *call) error {
			_, err := d.Reservation.send(k, opCancel, Estimate{})
			return err
		})
	}
}

// errand runs a call in the background and logs any failure. errand returns once the request is
// queued on a connection, so that later checks are ordered after the request. If all nodes fail,
// errand returns without waiting for that.
func (c *Client) errand(failure kind, do func(*call) error) {
	queued, sent := context.WithCancel(context.Background())
	c.errands.Add(1)
	tracked := c.drain.track()
	go func() {
		defer c.errands.Add(-1)
		defer tracked.Done()
		defer sent()
		if err := do(&call{client: c, ctx: context.Background(), evenIfDown: failure == notReleased, sent: sent}); err != nil {
			c.log.warn(failure, err)
		}
	}()
	if c.down.Load() == nil {
		<-queued.Done()
	}
}
