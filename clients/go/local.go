package tollkeeper

// This file implements local fallback, for outages in which nodes are reachable but none can make
// an exact decision. A call's last attempt then asks one node to decide locally, and subsequent
// calls go directly to that node.

import (
	"context"
	"errors"
	"time"
)

// lookEvery is the interval between probes for a node that can make exact decisions again.
const lookEvery = time.Second

// localSpell is a period of local fallback, during which calls go to one node with LAST_TRY set.
type localSpell struct {
	node int
	end  context.CancelFunc
}

// plan returns the node and the timeout for the next attempt. If a node offers local fallback, plan
// reserves lastWithin for a final attempt on that node.
func (k *call) plan(deadline time.Time, lastWithin time.Duration) (node int, within time.Duration) {
	c := k.client
	within = min(c.attemptTimeout(), time.Until(deadline))
	k.local = nil
	if resort := c.lastResort(); resort >= 0 && !k.evenIfDown && !k.exactOnly {
		beforeLast := time.Until(k.before(deadline)) - lastWithin
		if beforeLast <= 0 {
			c.beginLocal(resort)
		}
		if k.local = c.local.Load(); k.local != nil {
			return k.local.node, time.Until(deadline)
		}
		// A shortened attempt still needs enough time to receive a response.
		within = min(within, max(beforeLast, lastWithin/4))
	}
	return int(c.current.Load()), within
}

func (c *Client) attemptTimeout() time.Duration {
	return c.config.Timeout / time.Duration(min(len(c.nodes), 3))
}

// before returns the earlier of at and the deadline of the call's context.
func (k *call) before(at time.Time) time.Time {
	if own, has := k.ctx.Deadline(); has && own.Before(at) {
		return own
	}
	return at
}

// noteFailure updates the node's local fallback state after a failed attempt, and reports whether
// the call must stop retrying.
func (k *call) noteFailure(err error) bool {
	node := k.client.nodes[k.node]
	if k.isResort(err) {
		now := time.Now()
		node.refusedAt.Store(&now)
		return k.local != nil
	}
	if k.local != nil || !errors.Is(err, errSilent) && codeOf(err) != codeDeadline {
		node.refusedAt.Store(nil)
		k.client.endLocal(k.local)
	}
	return k.local != nil && k.inDoubt
}

// isResort reports whether err shows that the node cannot make an exact decision but offers local
// fallback.
func (k *call) isResort(err error) bool {
	code := codeOf(err)
	cannotDecide := code == codeNoQuorum || code == codeOverloaded || code == codeUnknownOutcome
	return (cannotDecide || errors.Is(err, errFailedOpen)) && k.connection.hasLocalAnswers
}

func mayHaveCharged(err error) bool {
	code := codeOf(err)
	return code == 0 && !errors.Is(err, errRotated) || code == codeUnknownOutcome || code >= codeInternal
}

// lastResort returns the index of the node to use for local fallback, or -1. Among the nodes that
// recently could not make an exact decision, lastResort picks the first, so that all clients with
// the same server list share that node's local fallback counters.
func (c *Client) lastResort() int {
	if spell := c.local.Load(); spell != nil {
		return spell.node
	}
	for index, node := range c.nodes {
		if at := node.refusedAt.Load(); at != nil && time.Since(*at) < c.config.Timeout {
			return index
		}
	}
	return -1
}

// beginLocal starts local fallback on node. Local fallback lasts until that node makes an exact
// decision or any node grants a session.
func (c *Client) beginLocal(node int) {
	ctx, end := context.WithCancel(c.life)
	spell := &localSpell{node, end}
	if !c.local.CompareAndSwap(nil, spell) {
		end()
		return
	}
	c.current.Store(int32(node))
	for other := range c.nodes {
		go func() {
			k := call{client: c, ctx: ctx}
			for sleep(ctx, lookEvery) {
				if err := k.tryAt(other, c.config.Timeout, k.openSession); err == nil || k.isFinal(err) {
					c.current.Store(int32(other))
					c.endLocal(spell)
				}
			}
		}()
	}
}

// endLocal ends a period of local fallback. endLocal is a no-op if spell is nil or has already
// ended.
func (c *Client) endLocal(spell *localSpell) {
	if spell != nil && c.local.CompareAndSwap(spell, nil) {
		spell.end()
	}
}
