package tollkeeper

// This file preserves ordering when the client switches to the leader: new calls must not overtake
// the background calls (releases and reports) that started before the switch.

import (
	"sync"
	"sync/atomic"
	"time"
)

// drainMax returns the maximum wait after a switch, which leaves most of an attempt's timeout for
// the response.
func drainMax(timeout time.Duration) time.Duration { return timeout / 8 }

type drain struct {
	done atomic.Pointer[chan struct{}] // non-nil while calls must wait

	mu      sync.Mutex
	errands *sync.WaitGroup // background calls started since the last switch
}

// track registers a background call, and must be called before that call selects a node. The
// background call must call Done on the result.
func (d *drain) track() *sync.WaitGroup {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.errands == nil {
		d.errands = new(sync.WaitGroup)
	}
	d.errands.Add(1)
	return d.errands
}

// cut returns a channel that is closed when all background calls tracked so far have finished.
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

// switchAndDrain changes the current node and waits for earlier background calls. The order of the
// steps matters: a call that sees the new node also sees that it must wait, and a background call
// tracked after cut goes to the new node.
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

// awaitDrain blocks while a drain is in progress. Reports and local fallback attempts never wait.
func (k *call) awaitDrain(op uint16) error {
	done := k.client.drain.done.Load()
	if done == nil || op == opReport || k.local != nil {
		return nil
	}
	return k.wait(*done)
}
