package tollkeeper

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// redialAfter is the least time between the end of a connection and the next one to its node.
	redialAfter = 25 * time.Millisecond
	// A node keeps up to retiredMax old connections open, each for lingerMax, because a late answer
	// may bring a permit that must be given back.
	retiredMax = 4
	lingerMax  = 30 * time.Second
)

// node is one server, and the connection to it.
type node struct {
	address string
	// refusedAt is when the node last said that it cannot decide, if it can take a last try.
	refusedAt atomic.Pointer[time.Time]

	mu      sync.Mutex
	current *connection
	retired []*connection
}

// connection returns the current connection, and starts a new one if that takes no more requests.
func (n *node) connection(life context.Context, config *Config, secrets *credentials) *connection {
	n.mu.Lock()
	defer n.mu.Unlock()
	if old := n.current; old != nil {
		if _, failedAt, err := old.state(); err == nil || time.Since(failedAt) < redialAfter {
			return old
		}
		n.linger(old)
	}
	n.current = connect(life, n.address, config, secrets)
	return n.current
}

func (n *node) linger(old *connection) {
	hasEnded := func(c *connection) bool { return c.life.Err() != nil }
	n.retired = slices.DeleteFunc(n.retired, hasEnded)
	if hasEnded(old) || len(n.retired) == retiredMax {
		old.close(errRetired)
		return
	}
	n.retired = append(n.retired, old)
	time.AfterFunc(lingerMax, func() { old.close(errRetired) })
}
