package tollkeeper

import (
	"bytes"
	"context"
	"slices"
	"testing"
	"time"
)

// queue responds to a CHECK with a provisional denial.
func (m *mock) queue(r received, ticket uint64) {
	f := vector(m.t, "answer_terse_deny")
	f.flags, f.body = f.flags|flagWaiting, le.AppendUint64(slices.Clone(f.body), ticket)
	r.socket.Write(f.appendTo(nil, r.callID))
}

// expectWait returns a WAIT with the ticket, which either renews the place or gives it up.
func (m *mock) expectWait(ticket uint64, leaves bool) received {
	m.t.Helper()
	r := m.expect(opWait)
	equal(m.t, le.Uint64(r.body), ticket)
	equal(m.t, le.Uint64(r.body[8:]) == 0, leaves)
	return r
}

func (r received) ready(ready byte) {
	r.socket.Write(frame{op: opWait | opAnswer, body: []byte{ready}}.appendTo(nil, r.callID))
}

func startWaiting(ctx context.Context, c *Client) func() (Decision, error) {
	return start(func() (Decision, error) { return c.Check(ctx, team, nil, CanWait) })
}

func TestResumedCheckHasTheLatestTicketAndANewSequence(t *testing.T) {
	m := newMock(t)
	c, _ := newClient(t, m)
	result := startWaiting(context.Background(), c)
	check := m.expect(opCheck)
	for _, ticket := range []uint64{7, 8} {
		m.queue(check, ticket)
		m.expectWait(ticket, false).ready(0)
		m.expectWait(ticket, false).ready(1)
		next := m.expect(opCheck)
		equal(t, next.flags&(flagResumed|flagLastTry), flagResumed)
		equal(t, le.Uint64(next.body[len(next.body)-8:]), ticket)
		equal(t, bytes.Equal(next.id(), check.id()), false)
		check = next
	}
	m.answer(check, "answer_permit")
	equal(t, must(result()).Permit.ID, permitID)
}

func TestWaitingCheckNeverFailsOpen(t *testing.T) {
	for name, fail := range map[string]func(*mock, *Client, received){
		"rejected attempt": func(m *mock, _ *Client, wait received) {
			wait.ready(1)
			check := m.expect(opCheck)
			check.socket.Write(errorFrame(m.t, codeForbidden).appendTo(nil, check.callID))
		},
		"closed": func(_ *mock, c *Client, _ received) { c.Close() },
		"open breaker": func(_ *mock, c *Client, wait received) {
			c.down.Store(&errSilent)
			wait.socket.Close()
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMock(t)
			c, _ := newClient(t, m)
			result := startWaiting(context.Background(), c)
			m.queue(m.expect(opCheck), 7)
			fail(m, c, m.expectWait(7, false))
			d := must(result())
			equal(t, []any{d.Allowed, d.waiter == nil}, []any{false, true})
		})
	}
}

func TestExpiredContextEndsTheWaitWithADenial(t *testing.T) {
	m := newMock(t)
	c, _ := newClient(t, m)
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	result := startWaiting(ctx, c)
	m.queue(m.expect(opCheck), 7)
	m.expectWait(7, false)
	m.expectWait(7, true)
	equal(t, must(result()).Allowed, false)
}

func TestCancelledCheckGivesUpWhatItsAttemptWins(t *testing.T) {
	for _, winsPermit := range []bool{false, true} {
		m := newMock(t)
		c, _ := newClient(t, m)
		ctx, cancel := context.WithCancel(context.Background())
		result := startWaiting(ctx, c)
		m.queue(m.expect(opCheck), 7)
		m.expectWait(7, false).ready(1)
		check := m.expect(opCheck)
		cancel()
		m.expectWait(7, true)
		d, err := result()
		is(t, err, context.Canceled)
		equal(t, d.Allowed, false)
		if winsPermit {
			m.answer(check, "answer_permit")
			m.expect(opRelease)
		} else {
			m.queue(check, 8)
			m.expectWait(8, true)
		}
	}
}

// doubt makes a check wait after its first attempt has had an unknown outcome.
func (m *mock) doubt() (first received) {
	first = m.expect(opCheck)
	first.socket.Write(errorFrame(m.t, codeUnknownOutcome).appendTo(nil, first.callID))
	m.queue(m.expect(opCheck), 7)
	return first
}

func TestWaiterIsDeniedIfItsKeptIDIsForgotten(t *testing.T) {
	for _, code := range []uint16{codeStaleSequence, codeUnknownSession} {
		m := newMock(t)
		c, _ := newClient(t, m)
		result := startWaiting(context.Background(), c)
		first := m.doubt()
		m.expectWait(7, false).ready(1)
		check := m.expect(opCheck)
		equal(t, check.id(), first.id())
		one := c.sessions.open[0]
		check.socket.Write(errorFrame(t, code).appendTo(nil, check.callID))
		m.expectWait(7, true)
		equal(t, must(result()).Allowed, false)
		equal(t, slices.Contains(one.busy, true), false)
	}
}

func TestWaiterKeepsThePermitOfALateResponse(t *testing.T) {
	slow, next := newMock(t), newMock(t)
	c, _ := newClient(t, slow, next)
	c.config.Timeout = 2 * time.Second
	result := startWaiting(context.Background(), c)
	first := slow.expect(opCheck)
	next.queue(next.expect(opCheck), 7)
	r := next.expectWait(7, false)
	slow.answer(first, "answer_permit")
	for ; r.op == opWait; r = <-next.requests {
		r.ready(0)
	}
	equal(t, r.op, opCheck)
	equal(t, r.id(), first.id())
	next.answer(r, "answer_permit")
	equal(t, must(result()).Permit.ID, permitID)
	time.Sleep(50 * time.Millisecond)
	equal(t, len(slow.requests)+len(next.requests), 0)
}

func TestWaiterLeavesTheOldNodeAfterASwitch(t *testing.T) {
	old, leader := newMock(t), newMock(t)
	c, _ := newClient(t, old, leader)
	result := startWaiting(context.Background(), c)
	old.queue(old.expect(opCheck), 7)
	wait := old.expectWait(7, false)
	c.switchAndDrain(0, 1)
	wait.ready(1)
	leader.answer(leader.expect(opCheck), "answer_permit")
	old.expectWait(7, true)
	equal(t, must(result()).Allowed, true)
}

func TestWaitsDoNotCountAsRequestsInFlight(t *testing.T) {
	m := newMock(t)
	c, _ := newClient(t, m)
	for ticket := range uint64(inFlightMax + 1) {
		startWaiting(context.Background(), c)
		m.queue(m.expect(opCheck), ticket)
		m.expectWait(ticket, false)
	}
	equal(t, c.calls.Load(), 0)
}
