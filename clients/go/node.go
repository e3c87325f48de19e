package tollkeeper

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// redialAfter is the minimum delay before reconnecting to a node.
	redialAfter = 25 * time.Millisecond
	// Up to retiredMax retired connections per node stay open, each for at most lingerMax, because
	// a late response may carry a permit that must be released.
	retiredMax = 4
	lingerMax  = 30 * time.Second
)

// node is one server and the client's connections to that server.
type node struct {
	address string
	// refusedAt is when the node last reported that it cannot make an exact decision. The field is
	// set only for nodes that offer local fallback.
	refusedAt atomic.Pointer[time.Time]

	mu      sync.Mutex
	current *connection
	retired []*connection
}

// connection returns the current connection, and reconnects if that connection has stopped
// accepting requests.
func (n *node) connection(life context.Context, config *Config, secrets *credentials) *connection {
	n.mu.Lock()
	defer n.mu.Unlock()
	var rejection error
	if old := n.current; old != nil {
		_, failedAt, err := old.state()
		if err == nil || time.Since(failedAt) < redialAfter {
			return old
		}
		if errors.Is(err, ErrRefused) {
			rejection = err
		}
		n.linger(old)
	}
	n.current = connect(life, n.address, config, secrets)
	n.current.rejection = rejection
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
