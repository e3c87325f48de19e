package tollkeeper

// This file decodes response bodies. Malformed input never causes a panic.

import (
	"math"
	"net/http"
	"time"
)

// Reserved log positions, which mark a local fallback decision and a decision from a quota share.
const (
	localPosition  = 0xFFFF_FFFE
	memoryPosition = 0xFFFF_FFFF
)

// reader decodes the fields of a response. Reads past the end return zero values and make err fail,
// so callers only need to check once.
type reader struct {
	b       []byte
	damaged bool
}

func (r *reader) require(condition bool) { r.damaged = r.damaged || !condition }

func (r *reader) err() error {
	if r.damaged {
		return errDamaged
	}
	return nil
}

func (r *reader) take(size uint64) []byte {
	r.require(size <= uint64(len(r.b)))
	if r.damaged {
		return nil
	}
	taken := r.b[:size]
	r.b = r.b[size:]
	return taken
}

// uint reads a little-endian integer of 1 to 8 bytes.
func (r *reader) uint(size uint64) uint64 {
	var b [8]byte
	copy(b[:], r.take(size))
	return le.Uint64(b[:])
}

func (r *reader) amount() int64           { return int64(min(r.uint(8), math.MaxInt64)) }
func (r *reader) duration() time.Duration { return time.Duration(r.amount()) }
func (r *reader) name() string            { return string(r.take(r.uint(1))) }
func (r *reader) text() string            { return string(r.take(r.uint(2))) }

func (r *reader) id() (id [16]byte) {
	copy(id[:], r.take(16))
	return id
}

// allows reads a verdict byte: 1 is allow and 2 is deny.
func (r *reader) allows() bool {
	verdict := r.uint(1)
	r.require(verdict == 1 || verdict == 2)
	return verdict == 1
}

// status reads an HTTP status code. The code must have three digits, or net/http would panic.
func (r *reader) status() int {
	status := int(r.uint(2))
	r.require(100 <= status && status <= 999)
	return status
}

func (r *reader) granted(meters []string) Costs {
	r.require(r.uint(1) == uint64(len(meters)))
	granted := Costs{}
	for _, meter := range meters {
		granted[meter] = r.amount()
	}
	return granted
}

// failure returns nil if f is a successful response to op, a [ServerError] if f is a valid ERROR
// frame, and errDamaged otherwise.
func (f frame) failure(op uint16) error {
	if f.op == op|opAnswer {
		return nil
	}
	r := reader{b: f.body}
	code := uint16(r.uint(2))
	r.take(14)
	message := r.text()
	r.take(r.uint(4))
	if f.op != opError || r.damaged {
		return errDamaged
	}
	return &ServerError{Code: code, Message: message}
}

// readLeader returns the leader's Raft node id from a NOT_LEADER error.
func readLeader(f frame) uint64 {
	r := reader{b: f.body}
	r.take(16)
	r.text()
	r.take(4)
	return r.uint(8)
}

// greeting is the response to HELLO.
type greeting struct {
	node            uint64   // Raft node id, or 0 for a standalone node
	instance        [16]byte // identical on all servers that share the same counters
	hasLocalAnswers bool
	inFlight        int
}

func readGreeting(f frame) (greeting, error) {
	r := reader{b: f.body}
	r.require(r.uint(2) == 1)
	r.take(6)
	g := greeting{hasLocalAnswers: r.uint(8)&1 != 0, inFlight: inFlightMax}
	g.instance = r.id()
	g.node = r.uint(8)
	r.name()
	r.name()
	for range r.uint(2) {
		if code, number := r.uint(2), r.uint(8); code == 5 {
			g.inFlight = int(min(max(number, 1), inFlightMax))
		}
	}
	return g, r.err()
}

// handle is the response to PREPARE: the client's cached view of the API's policy.
type handle struct {
	number                         uint32
	layout, policy                 uint64
	failsOpen, countsReports       bool
	deniedStatus                   int
	slots, meters, limits, headers []string
	staticHeaders                  http.Header
}

func readHandle(f frame) (*handle, error) {
	r := reader{b: f.body}
	h := &handle{number: uint32(r.uint(4)), failsOpen: r.allows(), countsReports: r.uint(1) != 0}
	h.deniedStatus, h.layout, h.policy = r.status(), r.uint(8), r.uint(8)
	r.name()
	r.name()
	for range r.uint(1) {
		r.take(2)
		h.slots = append(h.slots, r.name())
	}
	for range r.uint(1) {
		h.meters = append(h.meters, r.name())
	}
	for range r.uint(2) {
		r.take(10)
		name, window := r.name(), r.name()
		if window != "" {
			name += "." + window
		}
		h.limits = append(h.limits, name)
	}
	for range r.uint(1) {
		h.headers = append(h.headers, http.CanonicalHeaderKey(r.name()))
	}
	h.staticHeaders = http.Header{}
	for range r.uint(1) {
		h.staticHeaders.Add(r.name(), r.text())
	}
	r.require(len(h.slots) <= slotsMax && len(h.meters) <= metersMax)
	return h, r.err()
}

func readDecision(f frame, h *handle) (Decision, error) {
	r := reader{b: f.body}
	limitName := func(index uint64) string {
		if r.require(index < uint64(len(h.limits))); r.damaged {
			return ""
		}
		return h.limits[index]
	}
	d := Decision{Allowed: r.allows(), FailedOpen: f.flags&flagFailedOpen != 0, unmatched: f.flags&flagUnmatched != 0}
	d.Never = r.uint(1) == 2
	if binding := r.uint(2); binding != 0xFFFF {
		d.Binding = limitName(binding)
	}
	position := r.uint(4)
	d.Local = position == localPosition
	d.fromMemory = position == memoryPosition
	d.policy, d.logIndex = r.uint(8), r.uint(8)
	d.clusterTime = r.uint(8)
	if d.Allowed {
		d.Delay = r.duration()
	} else {
		d.RetryAfter = r.duration()
	}
	if f.flags&flagNumbers != 0 {
		r.take(8)
		d.Limits = map[string]Limit{}
		for range r.uint(2) {
			name, allowed := limitName(r.uint(2)), r.allows()
			r.take(5)
			d.Limits[name] = Limit{Allowed: allowed, Limit: r.amount(), Remaining: r.amount(), RetryAfter: r.duration()}
			r.take(16)
		}
	}
	if f.flags&flagRendered != 0 {
		readResponse(&r, h, &d)
	}
	if f.flags&flagPermit != 0 {
		d.Permit = &Permit{ID: r.id(), Lease: r.duration()}
	}
	if f.flags&flagReservation != 0 {
		d.Reservation = &Reservation{ID: r.id(), Lease: r.duration(), Granted: r.granted(h.meters), meters: h.meters}
	}
	if f.flags&flagSubject != 0 {
		d.Account, d.Tier = r.text(), r.text()
	}
	if f.flags&flagWaiting != 0 {
		r.require(!d.Allowed)
		r.take(uint64(max(len(r.b)-8, 0)))
		d.waiter = &waiter{ticket: r.uint(8)}
	}
	return d, r.err()
}

// readReady decodes the response to WAIT, and reports whether to send the check again now.
func readReady(f frame) (bool, error) {
	r := reader{b: f.body}
	isReady := r.uint(1) != 0
	return isReady, r.err()
}

func readResponse(r *reader, h *handle, d *Decision) {
	d.Status, d.Header = r.status(), http.Header{}
	presence := r.uint(8)
	r.require(presence>>len(h.headers) == 0)
	for i, name := range h.headers {
		if presence>>i&1 != 0 {
			d.Header[name] = append(d.Header[name], r.text())
		}
	}
	if contentType := r.text(); contentType != "" {
		d.Header.Set("Content-Type", contentType)
	}
	if size := r.uint(4); size != math.MaxUint32 {
		d.Body = r.take(size)
	}
}

func readSession(f frame) (*session, error) {
	r := reader{b: f.body}
	s := &session{number: r.uint(8), busy: make([]bool, min(r.uint(4), windowMax))}
	r.take(4)
	s.idle = r.duration()
	r.require(len(s.busy) > 0)
	return s, r.err()
}

// readFirst returns the first field of the response to REPORT, SET, RELEASE or RENEW.
func readFirst(f frame) (int64, error) {
	r := reader{b: f.body}
	first := r.amount()
	if r.take(24); f.op != opReport|opAnswer && f.op != opSet|opAnswer {
		r.take(8)
	}
	return first, r.err()
}

// readCounters returns the number of counters that an ADJUST matched.
func readCounters(f frame) (int, error) {
	r := reader{b: f.body}
	counters := int(r.uint(4))
	r.take(28)
	return counters, r.err()
}

// readReceipt decodes the response to PROLONG, SETTLE or CANCEL. For PROLONG, meters lists the
// meters named in the request.
func readReceipt(f frame, meters []string) (Receipt, error) {
	r := reader{b: f.body}
	receipt := Receipt{State: State(r.uint(1))}
	r.require(Open <= receipt.State && receipt.State <= Unknown)
	r.take(31)
	receipt.Lease = r.duration()
	if receipt.State > Denied {
		meters = nil
	}
	receipt.Granted = r.granted(meters)
	return receipt, r.err()
}
