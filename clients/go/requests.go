package tollkeeper

// This file encodes requests. Values that the server would treat as protocol errors are rejected
// here, because 16 protocol errors close the connection that all calls share.

import (
	"encoding/binary"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"
)

const (
	opHello   = 0x0001
	opPing    = 0x0002
	opPrepare = 0x0004
	opCheck   = 0x0010
	opPeek    = 0x0012
	opSet     = 0x0014
	opAdjust  = 0x0016
	opReport  = 0x001A
	opUsage   = 0x001B
	opRelease = 0x0020
	opRenew   = 0x0021
	opSettle  = 0x0022
	opReserve = 0x0025
	opProlong = 0x0026
	opCancel  = 0x0027
	opSession = 0x0028
	opWait    = 0x0029
	opAnswer  = 0x8000
	opGoAway  = 0x8003
	opError   = 0xFFFF

	flagNumbers     = 0x0001
	flagRendered    = 0x0002
	flagDeadline    = 0x0004
	flagRequestID   = 0x0008
	flagNoForward   = 0x0080
	flagChargedAt   = 0x0100
	flagTrailer     = 0x0200
	flagOnly        = 0x0400
	flagResumed     = 0x0800
	flagMayForgetID = 0x1000
	flagCanWait     = 0x2000
	flagLongValues  = 0x4000
	flagLastTry     = 0x8000
	flagRetries     = 0x8000
	flagSubjects    = 0x4000
	flagMayReorder  = 0x2000
	flagPermitWaits = 0x1000
	flagWaiting     = 0x2000
	flagSubject     = 0x4000
	flagUnmatched   = 0x0100
	flagFailedOpen  = 0x0200
	flagPermit      = 0x0800
	flagReservation = 0x1000

	headerBytes    = 16
	answerBytesMax = 262_144
	nameBytesMax   = 64
	tokenBytesMax  = 2048
	valueBytesMax  = 1024
	partBytesMax   = 8192
	slotsMax       = 32
	metersMax      = 16
	costMax        = 1 << 53
	leaseMax       = 12 * time.Hour
)

var le = binary.LittleEndian

// frame is a protocol message, without its length and call id.
type frame struct {
	op, flags uint16
	body      []byte
}

func (f frame) appendTo(b []byte, callID uint64) []byte {
	b = le.AppendUint32(b, uint32(headerBytes+len(f.body)))
	b = le.AppendUint16(le.AppendUint16(b, f.op), f.flags)
	return append(le.AppendUint64(b, callID), f.body...)
}

func appendName(b []byte, name string) []byte {
	return append(append(b, byte(len(name))), name...)
}

func appendBytes(b []byte, value string) []byte {
	return append(le.AppendUint16(b, uint16(len(value))), value...)
}

func helloFrame(client, token string) frame {
	b := appendName([]byte("TOLL\x01\x00\x01\x00"), client)
	scheme := byte(min(len(token), 1))
	return frame{op: opHello, flags: flagRetries, body: appendBytes(append(b, scheme), token)}
}

func pingFrame() frame {
	return frame{op: opPing, body: appendBytes(nil, "")}
}

func prepareFrame(name string) frame {
	api, class, _ := strings.Cut(name, "/")
	return frame{op: opPrepare, body: appendName(appendName(nil, api), class)}
}

// question is a CHECK, PEEK, REPORT, RESERVE, SET, ADJUST or USAGE request. The flags determine
// whether deadline, session, sequence and ticket are encoded.
type question struct {
	op, flags uint16
	Estimate
	attributes        Attributes
	request           *http.Request // if set, the request's parts are added to attributes
	hidesLimit        bool          // if set, the path must not be sent
	limit             string        // if not empty, the only limit that SET resets
	adjustment        Adjustment
	deadline          time.Duration
	session, sequence uint64
	ticket            uint64
}

// needsSession reports whether the request modifies counters and has no caller-supplied idempotency
// key.
func (q *question) needsSession() bool {
	return q.op != opPeek && q.op != opUsage && q.adjustment.RequestID == ""
}

func (q *question) frame(h *handle) (frame, error) {
	w := writer{b: make([]byte, 0, 160)}
	if q.op == opReserve {
		w.lease(q.Lease)
		w.amounts(h.meters[:w.count(h, q.AtLeast)], q.AtLeast, q.Costs)
	}
	if q.request != nil {
		addParts(q.attributes, q.request, h)
	}
	if q.hidesLimit && slices.Contains(h.slots, "path") {
		w.err = fmt.Errorf("%w: a segment . or .. of the path may hide a limit", ErrBadRequest)
	}
	var presence uint32
	for slot, name := range h.slots {
		if _, ok := q.attributes[name]; ok {
			presence |= 1 << slot
		}
	}
	w.b = le.AppendUint64(le.AppendUint32(le.AppendUint32(w.b, h.number), presence), h.layout)
	var meters []string
	switch q.op {
	case opSet:
		w.change(h, 0, q.limit)
	case opAdjust:
		w.change(h, q.adjustment.Units, q.adjustment.Limit)
	default:
		meters = h.meters[:w.count(h, q.Costs)]
	}
	if q.flags&flagDeadline != 0 {
		w.b = le.AppendUint64(w.b, uint64(max(q.deadline, 0)))
	}
	if q.flags&flagRequestID != 0 {
		w.b = le.AppendUint64(le.AppendUint64(w.b, q.session), q.sequence)
	}
	if q.flags&flagChargedAt != 0 {
		w.b = le.AppendUint64(w.b, q.adjustment.Charged.clusterTime)
	}
	w.amounts(meters, q.Costs, nil)
	flags := q.flags
	for _, name := range h.slots {
		if value, ok := q.attributes[name]; ok {
			w.value(name, value)
			if len(value) > valueBytesMax {
				flags |= flagLongValues
			}
		}
	}
	if q.flags&flagTrailer != 0 {
		w.trailer(q.adjustment.ChargedAt, q.adjustment.RequestID)
	}
	if q.flags&flagResumed != 0 {
		w.b = le.AppendUint64(w.b, q.ticket)
	}
	return frame{q.op, flags, w.b}, w.err
}

func waitFrame(ticket uint64, timeout time.Duration) frame {
	return frame{op: opWait, body: le.AppendUint64(le.AppendUint64(nil, ticket), uint64(timeout))}
}

func renewFrame(permit [16]byte) frame {
	return frame{op: opRenew, body: le.AppendUint64(permit[:], 0)}
}

// followUpFrame encodes a PROLONG, SETTLE or CANCEL request, and returns the meters named in it.
func followUpFrame(op uint16, reservation [16]byte, meters []string, e Estimate) (frame, []string, error) {
	if op == opCancel {
		return frame{op: op, body: reservation[:]}, nil, nil
	}
	named := slices.DeleteFunc(slices.Clone(meters), func(meter string) bool {
		_, ok := e.Costs[meter]
		return !ok
	})
	w := writer{b: reservation[:]}
	if op == opProlong {
		w.lease(e.Lease)
	}
	w.b = append(w.b, byte(len(named)))
	for i, meter := range named {
		w.amounts(named[i:i+1], e.Costs, nil)
		if op == opProlong {
			w.amounts(named[i:i+1], e.AtLeast, e.Costs)
		}
		w.b = appendName(w.b, meter)
	}
	return frame{op: op, body: w.b}, named, w.err
}

// writer encodes fields, and records an error if a value is out of range.
type writer struct {
	b   []byte
	err error
}

func (w *writer) lease(lease time.Duration) {
	if lease != 0 && (lease < time.Millisecond || lease > leaseMax) {
		w.err = fmt.Errorf("%w: a lease must be between 1ms and %v, but is %v", ErrBadRequest, leaseMax, lease)
	}
	w.b = le.AppendUint64(w.b, uint64(lease))
}

func (w *writer) trailer(chargedAt time.Time, id string) {
	var nanoseconds int64
	if !chargedAt.IsZero() {
		nanoseconds = chargedAt.UnixNano()
	}

	start := len(w.b)
	w.b = appendBytes(le.AppendUint64(w.b, uint64(nanoseconds)), id)
	w.b = le.AppendUint32(w.b, uint32(len(w.b)-start))
}

// change appends the fields of SET or ADJUST. The window name is optional if the limit has only one
// window.
func (w *writer) change(h *handle, units int64, limit string) {
	index, found := 0xFFFF, 0
	for i, name := range h.limits {
		if name == limit || strings.HasPrefix(name, limit+".") {
			index, found = i, found+1
		}
	}
	if limit != "" && found != 1 {
		w.err = fmt.Errorf("%w: the limit must be one of %s, but is %q", ErrBadRequest, strings.Join(h.limits, ", "), limit)
	}
	w.b = le.AppendUint16(le.AppendUint64(w.b, uint64(units)), uint16(index))
}

// count appends and returns the number of amounts: one per meter, or zero if amounts is empty.
func (w *writer) count(h *handle, amounts Costs) int {
	count := len(h.meters) * min(len(amounts), 1)
	w.b = append(w.b, byte(count))
	return count
}

// amounts appends an amount for each meter, taken from first, second or the meter's default, in
// that order of precedence.
func (w *writer) amounts(meters []string, first, second Costs) {
	for _, meter := range meters {
		amount, ok := first[meter]
		if !ok {
			amount, ok = second[meter]
		}
		if !ok && meter == "requests" {
			amount = 1
		}
		if amount < 0 || amount > costMax {
			w.err = fmt.Errorf("%w: the cost on %s must be between 0 and 2^53, but is %d", ErrBadRequest, meter, amount)
		}
		w.b = le.AppendUint64(w.b, uint64(amount))
	}
}

func (w *writer) value(name, value string) {
	size, most := len(value), valueBytesMax
	if strings.HasPrefix(name, "@") {
		most = partBytesMax
	}
	if size > most {
		w.err = fmt.Errorf("%w: %s may have %d bytes, but has %d", ErrBadRequest, name, most, size)
		return
	}
	w.b = appendBytes(w.b, value)
}
