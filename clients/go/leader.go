package tollkeeper

// This file moves calls to the leader while their answers come from the log. No call waits for
// the search. The rule is in clients/BEHAVIOUR.md.

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// logAnswersMin is how many answers must come from the log, with none from memory between them.
	logAnswersMin = 16
	// The pause between two checks with NO_FORWARD doubles with each NOT_LEADER.
	askPauseMin = time.Second
	askPauseMax = 32 * time.Second
	// searchWithin is the time for measuring a node, and for connecting to the leader.
	searchWithin = 2 * time.Second
	pings        = 5
	// The leader is near if its round trip is at most twice that of the node in use, plus nearMargin.
	nearMargin = 2 * time.Millisecond
)

// preference says when to ask the node in use whether it leads.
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

// takeTurn is true for one caller after each pause.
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

// exchangeAskingLeader is like exchange, but now and then sets NO_FORWARD. It hides NOT_LEADER.
func (k *call) exchangeAskingLeader(request frame, late func(frame)) (frame, error) {
	c := k.client
	if !k.asksLeader(request.op) {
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

// follow moves from the node in use to the leader, if that is in the list and near.
func (c *Client) follow(from int, leader uint64) {
	distances := make([]*distance, len(c.nodes))
	var measuring sync.WaitGroup
	for index, node := range c.nodes {
		measuring.Add(1)
		go func() {
			defer measuring.Done()
			distances[index] = c.measure(node.address)
		}()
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

// move changes the node in use once the connection for calls answers, unless calls have failed over.
func (c *Client) move(from, to int, leader uint64) {
	k := call{client: c, ctx: c.life}
	err := k.tryAt(to, searchWithin, func() error {
		_, err := k.exchange(pingFrame(), nil)
		return err
	})
	// Behind a balancer, each connection may lead to another node.
	if err == nil && k.connection.node == leader && c.local.Load() == nil {
		c.switchAndDrain(from, to)
	}
}

// distance has the number of the node at an address, and the shortest round trip to it.
type distance struct {
	node      uint64
	roundTrip time.Duration
}

// measure returns nil if the node does not answer. It opens a connection of its own, because on a
// busy one a PING waits for the log.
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
