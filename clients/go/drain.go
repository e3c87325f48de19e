package tollkeeper

// This file keeps calls at the leader from overtaking the errands that began before the move.

import (
	"sync"
	"sync/atomic"
	"time"
)

// drainMax is the longest wait after a move. It leaves most of a try for the answer.
func drainMax(timeout time.Duration) time.Duration { return timeout / 8 }

type drain struct {
	done atomic.Pointer[chan struct{}] // set while calls must wait

	mu      sync.Mutex
	errands *sync.WaitGroup // those that have begun since the last move
}

// track must come before an errand chooses its node. The errand calls Done on the result.
func (d *drain) track() *sync.WaitGroup {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.errands == nil {
		d.errands = new(sync.WaitGroup)
	}
	d.errands.Add(1)
	return d.errands
}

// cut returns a channel that closes when the errands so far have ended.
func (d *drain) cut() <-chan struct{} {
	d.mu.Lock()
	earlier := d.errands
	d.errands = nil
	d.mu.Unlock()

	ended := make(chan struct{})
	go func() {
		if earlier != nil {
			earlier.Wait()
		}
		close(ended)
	}()
	return ended
}

// switchAndDrain changes the node in use. The order matters: a call that sees the new node also
// sees that it must wait, and an errand that misses the cut goes to the new node.
func (c *Client) switchAndDrain(from, to int) {
	done := make(chan struct{})
	if !c.drain.done.CompareAndSwap(nil, &done) {
		return
	}
	defer close(done)
	defer c.drain.done.Store(nil)

	if c.current.CompareAndSwap(int32(from), int32(to)) {
		select {
		case <-c.drain.cut():
		case <-time.After(drainMax(c.config.Timeout)):
		case <-c.life.Done():
		}
	}
}

// awaitDrain waits if the client has just moved. A report or a last try never does.
func (k *call) awaitDrain(op uint16) error {
	done := k.client.drain.done.Load()
	if done == nil || op == opReport || k.local != nil {
		return nil
	}
	return k.wait(*done)
}
