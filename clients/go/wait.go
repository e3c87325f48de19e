package tollkeeper

// This file implements waiting for a permit. A server answers every check promptly, so a waiting
// check alternates between WAIT requests and new attempts. See section 6.10 of protocol/SPEC.md.

import (
	"context"
	"errors"
	"sync/atomic"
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
	kept       *keptID // nil unless an attempt has had an unknown outcome
}

// keptID is the idempotency key of an attempt that may have been charged. All later attempts of the
// check use it, and it stays in the session's deduplication window until the wait ends.
type keptID struct {
	id requestID
	// hasWon is set when a late response shows that the key holds a permit.
	hasWon atomic.Bool
	// permit is what the check returned to its caller. It is valid once ended is closed.
	permit [16]byte
	ended  chan struct{}
}

// claims reports whether the check returns the permit of a late response to its caller. A later
// attempt gets the same permit, so claims blocks until the wait ends. kept may be nil.
func (kept *keptID) claims(late Decision) bool {
	if kept == nil || late.Permit == nil {
		return false
	}
	kept.hasWon.Store(true)
	<-kept.ended
	return kept.permit == late.held()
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
func (c *Client) awaitPermit(ctx context.Context, q question, denial Decision) (result Decision, _ error) {
	kept := denial.waiter.kept
	defer func() {
		if kept != nil {
			c.sessions.free(kept.id)
			kept.permit = result.held()
			close(kept.ended)
		}
	}()

	q.flags |= flagResumed
	for endsAt := time.Now().Add(permitWaitMax); c.awaitReady(ctx, denial.waiter, endsAt); {
		q.ticket = denial.waiter.ticket
		k := call{client: c, ctx: ctx, exactOnly: true, kept: kept}
		d, err := c.requestDecision(&k, q)
		kept = k.kept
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
		// Waiters at a follower lose to those at the leader, so follow the client's other calls.
		hasSwitched := int(c.current.Load()) != w.node
		if isReady || hasSwitched || w.kept != nil && w.kept.hasWon.Swap(false) {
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
