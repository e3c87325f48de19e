package tollkeeper

// This file has what a decision can hold: a permit or a reservation.

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"
)

// Permit holds units of concurrency limits, until it is released or its lease ends. The methods of
// a nil Permit do nothing, so you need not ask whether a decision has one.
type Permit struct {
	ID [16]byte
	// Lease is how long the permit lasts from the decision.
	Lease time.Duration

	client *Client
}

// Release gives the permit back. It is safe to do so twice.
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

// Renew starts the lease again, and returns its length. That is 0 if the permit has ended.
func (p *Permit) Renew(ctx context.Context) (time.Duration, error) {
	if p == nil {
		return 0, nil
	}
	lease, err := repeat(&call{client: p.client, ctx: ctx}, renewFrame(p.ID), readFirst)
	return time.Duration(lease), err
}

// Estimate is what a reservation asks for.
type Estimate struct {
	Costs Costs
	// AtLeast accepts fewer units of these meters, if their costs do not fit.
	AtLeast Costs
	// Lease is the time to settle in. The default is 10 minutes, and for Prolong that of Reserve.
	Lease time.Duration
}

// Reservation has units that are set aside. An allowed request can lack one, for example if no limit
// applies. The methods of a nil Reservation send nothing and succeed.
//
// If Settle or Cancel fails with [ErrUnavailable], or its context ends, the client keeps trying in
// the background until [Client.Close]. Only the first of them counts: a later call repeats it. So a
// deferred Cancel is safe.
type Reservation struct {
	ID [16]byte
	// Lease and Granted are those of the decision. A [Receipt] has the later ones.
	Lease   time.Duration
	Granted Costs

	client *Client
	meters []string
	ending *atomic.Pointer[settlement] // copies of a Reservation share it
}

// Receipt says what has become of a reservation.
type Receipt struct {
	State State
	// Lease is the time that is left, and Granted has the totals of the meters that Prolong named.
	Lease   time.Duration
	Granted Costs
}

// State is the state of a reservation.
type State uint8

// The states of a reservation.
const (
	Open    State = 1 + iota // Prolong has granted all or a part.
	Denied                   // More does not fit. The totals stay, and the lease starts again.
	Closed                   // Settle or Cancel has ended it.
	Expired                  // The lease had ended. Settle and Cancel still count.
	Unknown                  // It was closed before, or is forgotten.
)

// Prolong starts the lease again, and raises the meters in totals.Costs to these totals.
func (r *Reservation) Prolong(ctx context.Context, totals Estimate) (Receipt, error) {
	if r == nil {
		return Receipt{State: Open, Lease: totals.Lease, Granted: totals.Costs}, nil
	}
	r.client.log.unknownMeters(totals, r.meters)
	return r.send(&call{client: r.client, ctx: ctx}, opProlong, totals)
}

// Settle ends the reservation with the real costs. A meter that is not named costs what was reserved.
func (r *Reservation) Settle(ctx context.Context, costs Costs) (Receipt, error) {
	return r.end(ctx, opSettle, Estimate{Costs: costs})
}

// Cancel ends the reservation, and gives its units back.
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
		// A refusal has changed nothing, so the caller may end the reservation in another way.
		r.ending.CompareAndSwap(own, nil)
	}
	return receipt, err
}

func (r *Reservation) describe(op uint16, meters []string, costs Costs) string {
	if op == opCancel {
		return fmt.Sprintf("cancel %x", r.ID)
	}
	text := fmt.Sprintf("settle %x", r.ID)
	for _, meter := range meters {
		text += fmt.Sprintf(" --cost %s=%d", meter, costs[meter])
	}
	return text
}

func (r *Reservation) send(k *call, op uint16, e Estimate) (Receipt, error) {
	request, named, err := followUpFrame(op, r.ID, r.meters, e)
	if err != nil {
		return Receipt{}, err
	}
	return repeat(k, request, func(answer frame) (Receipt, error) { return readReceipt(answer, named) })
}

// held returns the id of the permit or reservation, and zeros if there is none.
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

// giveBack returns what a decision holds, in the background.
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

// errand makes a call in the background, and logs its failure. It returns when the request is in
// the queue of a connection, so that later checks are decided after it. It does not wait for that
// if all nodes fail.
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
