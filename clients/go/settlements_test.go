package tollkeeper

import (
	"context"
	"errors"
	"testing"
	"time"
)

func reservationOf(c *Client) *Reservation {
	r := &Reservation{meters: []string{"tokens"}}
	c.adopt(Decision{Reservation: r})
	return r
}

// failToSettle settles for a caller who has left.
func failToSettle(t *testing.T, c *Client) *Reservation {
	left, leave := context.WithCancel(background)
	leave()
	r := reservationOf(c)
	_, err := r.Settle(left, Costs{"tokens": 7})
	equal(t, errors.Is(err, context.Canceled), true)
	return r
}

func TestCloseDeliversASettlement(t *testing.T) {
	m := newMock(t)
	c, log := newClient(t, m)
	failToSettle(t, c)
	closed := start(func() (bool, error) { return true, c.Close() })
	m.answer(m.expect(opSettle), "settle_answer")
	must(closed())
	equal(t, log.count("stopped sending"), 0)
}

func TestCancelDoesNotOvertakeASettlement(t *testing.T) {
	m := newMock(t)
	c, _ := newClient(t, m)
	go failToSettle(t, c).Cancel(background)
	equal(t, m.expect(opSettle).body, m.expect(opSettle).body)
}

func TestARefusedSettlementCanBeCancelled(t *testing.T) {
	m := newMock(t)
	c, _ := newClient(t, m)
	go func() {
		r := reservationOf(c)
		r.Settle(background, nil)
		r.Cancel(background)
	}()
	sent := m.expect(opSettle)
	sent.socket.Write(errorFrame(t, codeBadCost).appendTo(nil, sent.callID))
	m.expect(opCancel)
}

func TestAFullQueueAndCloseAreLogged(t *testing.T) {
	usual, log := newClient(t, newMock(t))
	config := usual.config
	config.Timeout = 50 * time.Millisecond
	c := must(New(config))
	for range pendingMax + 1 {
		failToSettle(t, c)
	}
	equal(t, log.count("pending already"), 1)
	c.Close()
	equal(t, log.count("--cost tokens=7"), pendingMax+1)
}

func TestTheTriesOfASettlementEnd(t *testing.T) {
	c, log := newClient(t, newMock(t))
	c.settlements.keep(&settlement{beganAt: time.Now().Add(-pendingTimeMax)}, errSilent)
	until(func() bool { return log.count(errTooLate.Error()) == 1 })
}
