package tollkeeper

// This file implements waiting for a permit. A server answers every check promptly, so a waiting
// check alternates between WAIT requests and new attempts. See section 6.10 of protocol/SPEC.md.

import (
	"context"
	"errors"
	"time"
)

const (
	// permitWaitMax bounds the whole wait. It exceeds the longest delay that a policy can set.
	permitWaitMax = 11 * time.Minute
	// failedWaitPause is the backoff after a WAIT has failed.
	failedWaitPause = 25 * time.Millisecond
)

// waiter is a check's place in one node's queue for permits. Only the connection that received the
// ticket can renew or give up that place.
type waiter struct {
	ticket     uint64
	node       int
	connection *connection
}

// leaveUnless removes the check from the queue, unless kept is the same place. kept may be nil.
func (w *waiter) leaveUnless(kept *waiter) {
	if kept == nil || kept.connection != w.connection || kept.ticket != w.ticket {
		w.connection.send(waitFrame(w.ticket, 0))
	}
}

// awaitPermit continues a check after a provisional denial, and returns the final decision. Without
// a decision, the latest denial is the result, because failing open would admit the whole queue.
// The error is non-nil only if ctx was cancelled.
func (c *Client) awaitPermit(ctx context.Context, q question, denial Decision) (Decision, error) {
	q.flags |= flagResumed
	for endsAt := time.Now().Add(permitWaitMax); c.awaitReady(ctx, denial.waiter, endsAt); {
		q.ticket = denial.waiter.ticket
		k := call{client: c, ctx: ctx, exactOnly: true}
		d, err := c.requestDecision(&k, q)
		if err != nil {
			if ctx.Err() == nil && c.life.Err() == nil {
				c.log.warn(denied, err)
			}
			break
		}
		// The node that responded has already updated its own queue.
		if k.connection != denial.waiter.connection {
			denial.waiter.leaveUnless(nil)
		}
		if d.waiter == nil {
			return d, nil
		}
		denial = d
	}
	denial.waiter.leaveUnless(nil)
	denial.waiter = nil
	if err := ctx.Err(); errors.Is(err, context.Canceled) {
		return denial, err
	}
	return denial, nil
}

// awaitReady repeats WAIT until the check should make its next attempt. awaitReady returns false if
// ctx is done or endsAt passes first.
func (c *Client) awaitReady(ctx context.Context, w *waiter, endsAt time.Time) bool {
	for ctx.Err() == nil && time.Now().Before(endsAt) {
		isReady, err := c.sendWait(ctx, w)
		if errors.Is(err, errSilent) {
			c.leave(w.node)
		}
		if err != nil {
			return sleep(ctx, failedWaitPause)
		}
		if isReady {
			return true
		}
	}
	return false
}

// sendWait bypasses call.run, so that waiters do not count against callsMax, which releases need.
func (c *Client) sendWait(ctx context.Context, w *waiter) (isReady bool, err error) {
	within := c.attemptTimeout()
	k := call{client: c, ctx: ctx, node: w.node, connection: w.connection, startedAt: time.Now()}
	k.endsAt, k.timer = k.startedAt.Add(within), time.NewTimer(within)
	defer k.timer.Stop()
	answer, err := k.exchange(waitFrame(w.ticket, within), nil)
	if err != nil {
		return false, err
	}
	return readReady(answer)
}
