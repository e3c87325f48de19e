package tollkeeper

// This file implements leader affinity: while decisions go through the Raft log, the client
// switches to the leader. Discovery runs in the background and blocks no call. See
// clients/BEHAVIOUR.md.

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// logAnswersMin is the number of decisions from the Raft log, with none from a quota share in
	// between, after which the client looks for the leader.
	logAnswersMin = 16
	// The interval between checks with NO_FORWARD doubles after each NOT_LEADER, within these
	// bounds.
	askPauseMin = time.Second
	askPauseMax = 32 * time.Second
	// searchWithin is the timeout for measuring a node's latency, and for connecting to the leader.
	searchWithin = 2 * time.Second
	pings        = 5
	// The client switches only if the leader's round-trip time is at most twice the current node's,
	// plus nearMargin.
	nearMargin = 2 * time.Millisecond
)

// preference schedules the probes that test whether the current node is the leader.
type preference struct {
	logAnswers atomic.Int32
	askAt      atomic.Pointer[time.Time]
	pause      atomic.Int64
}

func (p *preference) note(d *Decision) {
	count := p.logAnswers.Load()
	if d.fromMemory && count > 0 {
		p.logAnswers.Store(0)
	} else if d.logIndex != 0 && count < logAnswersMin {
		p.logAnswers.Add(1)
	}
}

// takeTurn reports whether a leader probe is due. At most one caller per interval gets true.
func (p *preference) takeTurn(now time.Time) bool {
	askAt := p.askAt.Load()
	if p.logAnswers.Load() < logAnswersMin || askAt != nil && now.Before(*askAt) {
		return false
	}
	next := now.Add(askPauseMin)
	return p.askAt.CompareAndSwap(askAt, &next)
}

func (p *preference) backOff() {
	pause := min(2*max(time.Duration(p.pause.Load()), askPauseMin), askPauseMax)
	p.pause.Store(int64(pause))
	next := time.Now().Add(pause)
	p.askAt.Store(&next)
}

// exchangeAskingLeader is like exchange, but periodically sets NO_FORWARD to probe for the leader.
// On NOT_LEADER, it starts leader discovery and resends the request without the flag.
func (k *call) exchangeAskingLeader(request frame, late func(frame)) (frame, error) {
	c := k.client
	// A resumed check is no probe, because NOT_LEADER would cost the check its turn.
	if request.flags&flagResumed != 0 || !k.asksLeader(request.op) {
		return k.exchange(request, late)
	}
	answer, err := k.exchange(frame{request.op, request.flags | flagNoForward, request.body}, late)
	if codeOf(err) == codeNotLeader {
		c.preference.backOff()
		go c.follow(k.node, readLeader(answer))
		return k.exchange(request, late)
	}
	if err == nil {
		c.preference.pause.Store(int64(askPauseMin))
	}
	return answer, err
}

func (k *call) asksLeader(op uint16) bool {
	c := k.client
	canMove := !c.config.IgnoreLeader && len(c.nodes) > 1 && k.local == nil
	takesFlag := op == opCheck || op == opReserve
	if !canMove || !takesFlag || !c.preference.takeTurn(k.startedAt) {
		return false
	}
	network, _ := endpoint(c.nodes[k.node].address)
	return network != "unix"
}

// follow switches to the leader if the leader is a configured server with low enough latency.
func (c *Client) follow(from int, leader uint64) {
	distances := make([]*distance, len(c.nodes))
	var measuring sync.WaitGroup
	for index, node := range c.nodes {
		measuring.Go(func() { distances[index] = c.measure(node.address) })
	}
	measuring.Wait()
	own := distances[from]
	if own == nil {
		return
	}
	for to, other := range distances {
		if other != nil && other.node == leader && other.roundTrip <= 2*own.roundTrip+nearMargin {
			c.move(from, to, leader)
			return
		}
	}
}

// move switches to the leader once the shared connection to the leader responds, unless the client
// has failed over in the meantime.
func (c *Client) move(from, to int, leader uint64) {
	k := call{client: c, ctx: c.life}
	err := k.tryAt(to, searchWithin, func() error {
		_, err := k.exchange(pingFrame(), nil)
		return err
	})
	// Verify the node id: behind a load balancer, each connection may reach a different node.
	if err == nil && k.connection.node == leader && c.local.Load() == nil {
		c.switchAndDrain(from, to)
	}
}

// distance is the Raft node id found at an address, and the minimum round-trip time to that node.
type distance struct {
	node      uint64
	roundTrip time.Duration
}

// measure pings a node, and returns nil if the node does not respond. measure uses a dedicated
// connection, because on a busy connection a PING waits behind requests to the Raft log.
func (c *Client) measure(address string) *distance {
	life, end := context.WithTimeout(c.life, searchWithin)
	defer end()
	connection := connect(life, address, &c.config, c.secrets)
	<-connection.ready
	shortest := searchWithin
	for range pings {
		sentAt := time.Now()
		ping := connection.send(pingFrame())
		<-ping.done
		if ping.err != nil || ping.answer.failure(opPing) != nil {
			return nil
		}
		shortest = min(shortest, time.Since(sentAt))
	}
	return &distance{connection.node, shortest}
}
