package tollkeeper

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"
)

func check(ctx context.Context, c *Client) func() (Decision, error) {
	return start(func() (Decision, error) { return c.Check(ctx, team, nil) })
}

var background = context.Background()

func TestWrongSettings(t *testing.T) {
	for part, config := range map[string]Config{
		"NAME/CLASS":      {API: "media/"},
		"HOST:PORT":       {API: "media", Servers: []string{"127.0.0.1"}},
		"at least 1ms":    {API: "media", Timeout: 2},
		"2048 bytes":      {API: "media", Token: strings.Repeat("x", 2049)},
		"WhenUnavailable": {API: "media", WhenUnavailable: "open"},
		"not both":        {API: "media", Certs: "x", TLS: &tls.Config{}},
		"ca.crt":          {API: "media", Certs: t.TempDir()},
	} {
		if _, err := New(config); err == nil || !strings.Contains(err.Error(), part) {
			t.Errorf("expected an error with %q, found %v", part, err)
		}
	}
}

func TestAnswersOutOfOrderAndByteByByte(t *testing.T) {
	m := newMock(t)
	c, _ := newClient(t, m)
	first, firstSent := check(background, c), m.expect(opCheck)
	second, secondSent := check(background, c), m.expect(opCheck)
	equal(t, firstSent.socket == secondSent.socket, true)
	m.answer(received{callID: 999, socket: firstSent.socket}, "answer_permit")
	for _, b := range vector(t, "answer_full").appendTo(nil, secondSent.callID) {
		secondSent.socket.Write([]byte{b})
	}
	equal(t, must(second()).Status, 429)
	m.answer(firstSent, "answer_terse_allow")
	equal(t, must(first()).Allowed, true)
}

func TestAfterAFaultTheNextNodeGetsTheSameID(t *testing.T) {
	whole := vector(t, "answer_full")
	send := func(f frame) func(received) {
		return func(r received) { r.socket.Write(f.appendTo(nil, r.callID)) }
	}
	for name, fault := range map[string]func(received){
		"cut":         func(r received) { r.socket.Write(whole.appendTo(nil, r.callID)[:30]); r.socket.Close() },
		"huge":        func(r received) { r.socket.Write(bytes.Repeat([]byte{0xFF}, 16)) },
		"closing":     func(r received) { r.socket.Write(errorFrame(t, codeTooLarge).appendTo(nil, 0)) },
		"damaged":     send(frame{whole.op, whole.flags, whole.body[:50]}),
		"other op":    send(vector(t, "release_answer")),
		"no quorum":   send(errorFrame(t, 0x0206)),
		"unknown":     send(errorFrame(t, 0x7777)),
		"failed open": send(vector(t, "answer_failed_open")),
	} {
		t.Run(name, func(t *testing.T) {
			a, b := newMock(t), newMock(t)
			c, _ := newClient(t, a, b)
			result, first := check(background, c), a.expect(opCheck)
			fault(first)
			second := b.expect(opCheck)
			equal(t, second.id(), first.id())
			equal(t, []uint16{first.flags & flagMayForgetID, second.flags & flagMayForgetID}, []uint16{flagMayForgetID, 0})
			b.answer(second, "answer_full")
			equal(t, must(result()).Status, 429)
		})
	}
}

// soon returns a context whose last quarter, which is for the last try, begins in three seconds.
func soon(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(background, 4*time.Second)
	t.Cleanup(cancel)
	return ctx
}

func TestAClientThatStartsInAnOutageGetsLocalAnswersUntilAnotherNodeDecides(t *testing.T) {
	t.Parallel()
	a, b := newMock(t), newMock(t)
	a.isAlone.Store(true)
	b.isAlone.Store(true)
	c, log := newClient(t, a, b)
	for _, ctx := range []context.Context{soon(t), background} {
		result, sent := check(ctx, c), a.expect(opCheck)
		equal(t, sent.flags&(flagLastTry|flagRequestID), flagLastTry)
		a.answer(sent, "answer_local_allow")
		d := must(result())
		equal(t, []bool{d.Allowed, d.FailedOpen, d.Local}, []bool{true, true, true})
	}
	result := check(background, c)
	a.answer(a.expect(opCheck), "answer_local_deny")
	d := must(result())
	equal(t, []bool{d.Allowed, d.FailedOpen, d.Local}, []bool{false, false, true})
	go c.Report(background, team, nil)
	equal(t, a.expect(opReport).flags, flagLastTry)
	equal(t, []int{log.count("local answer"), log.count("\n")}, []int{1, 1})

	b.isAlone.Store(false)
	until(func() bool { return c.local.Load() == nil })
	check(background, c)
	equal(t, b.expect(opCheck).flags&(flagLastTry|flagRequestID), flagRequestID)
}

func TestALastTryKeepsAnIDThatMayBeChargedAndIsNeverSentAgain(t *testing.T) {
	t.Parallel()
	for code, flags := range map[uint16]uint16{codeUnknownOutcome: flagRequestID, codeNoQuorum: 0} {
		t.Run(fmt.Sprint(code), func(t *testing.T) {
			t.Parallel()
			m := newMock(t)
			c, _ := newClient(t, m)
			result, sent := check(soon(t), c), m.expect(opCheck)
			for ; sent.flags&flagLastTry == 0; sent = m.expect(opCheck) {
				sent.socket.Write(errorFrame(t, code).appendTo(nil, sent.callID))
			}
			equal(t, sent.flags&flagRequestID, flags)
			sent.socket.Close()
			_, err := result()
			is(t, err, ErrUnavailable)
			equal(t, len(m.requests), 0)
		})
	}
}

func TestAnswersStillComeAfterGoAway(t *testing.T) {
	a, b := newMock(t), newMock(t)
	c, _ := newClient(t, a, b)
	result, sent := check(background, c), a.expect(opCheck)
	a.answer(received{socket: sent.socket}, "goaway")
	a.answer(sent, "answer_full")
	equal(t, must(result()).Status, 429)
}

func TestAFullTableIsNotTriedAgain(t *testing.T) {
	m := newMock(t)
	c, _ := newClient(t, m)
	result, sent := check(background, c), m.expect(opCheck)
	sent.socket.Write(errorFrame(t, codeTableFull).appendTo(nil, sent.callID))
	d, err := result()
	is(t, err, ErrUnavailable)
	equal(t, []any{codeOf(err), d.Allowed, d.FailedOpen, c.down.Load() == nil}, []any{uint16(codeTableFull), true, true, true})
}

func TestWhatComesTooLateIsGivenBack(t *testing.T) {
	m := newMock(t)
	c, _ := newClient(t, m)
	c.handle.Load().meters = []string{"requests", "tokens"}
	ctx, cancel := context.WithCancel(background)
	checked, checkSent := check(ctx, c), m.expect(opCheck)
	reserved, reserveSent := start(func() (Decision, error) { return c.Reserve(ctx, team, Estimate{}) }), m.expect(opReserve)
	cancel()
	for _, result := range []func() (Decision, error){checked, reserved} {
		d, err := result()
		is(t, err, context.Canceled)
		equal(t, d.Allowed, false)
	}
	m.answer(checkSent, "answer_permit")
	equal(t, m.expect(opRelease).body, permitID[:])
	m.answer(reserveSent, "reserve_answer")
	equal(t, m.expect(opCancel).body, reservationID[:])
}

func TestTheQueueIsBoundedAndEmptiesWhenCallsGiveUp(t *testing.T) {
	m := newMock(t)
	c, _ := newClient(t, m)
	connection := c.nodes[0].connection(c.life, &c.config, c.secrets)
	sizes := func() [2]int {
		connection.mu.Lock()
		defer connection.mu.Unlock()
		return [2]int{len(connection.inFlight), connection.queue.Len()}
	}
	ctx, cancel := context.WithCancel(background)
	for range callsMax {
		go c.Peek(ctx, team, nil)
	}
	until(func() bool { return sizes() == [2]int{inFlightMax, callsMax - inFlightMax} })
	_, err := c.Check(background, team, nil)
	is(t, err, errFull)
	cancel()
	until(func() bool { return c.calls.Load() == 0 })
	equal(t, sizes(), [2]int{inFlightMax, 0})
}

func TestNoIDPushesOutOneThatIsInUse(t *testing.T) {
	var s sessions
	s.add(&session{number: 1, busy: make([]bool, 4)})
	oldest, _ := s.take()
	for range 3 {
		id, _ := s.take()
		s.free(id)
	}
	id, wait := s.take()
	equal(t, id.session == nil && wait == nil, true)
	s.free(oldest)
	id, _ = s.take()
	equal(t, id.sequence, 5)
}

func TestCloseEndsCalls(t *testing.T) {
	m := newMock(t)
	c, _ := newClient(t, m)
	waiting, _ := check(background, c), m.expect(opCheck)
	c.Close()
	for _, result := range []func() (Decision, error){waiting, check(background, c)} {
		_, err := result()
		is(t, err, errClosed)
	}
}

func TestWarningsAreCountedAndStayOnOneLine(t *testing.T) {
	log := &lines{}
	w := warnings{logger: slog.New(slog.NewTextHandler(log, nil))}
	w.tallies = map[kind]*tally{passed: {timer: time.NewTimer(time.Hour)}}
	for range 5 {
		w.warn(passed, errors.New("two\nlines"))
	}
	equal(t, log.count("\n"), 0)
	w.tick(passed, w.tallies[passed])
	w.decided()
	w.decided()
	equal(t, []int{log.count("count=5"), log.count("decisions are back"), log.count("\n")}, []int{1, 1, 2})
}

// Calls that give up early must not stay at a node that went silent with its connection full.
func TestAFullConnectionThatGoesSilentIsLeft(t *testing.T) {
	m := newMock(t)
	c, _ := newClient(t, m)
	connection := c.nodes[0].connection(c.life, &c.config, c.secrets)
	c.config.Timeout = 30 * time.Millisecond
	// This try began before the node's last answer, as all do that waited in the queue.
	k := call{client: c, connection: connection}
	go k.awaitLate(connection.send(renewFrame(permitID)), nil)
	until(func() bool { _, _, err := connection.state(); return err != nil })
}
