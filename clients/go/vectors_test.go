package tollkeeper

import (
	"bytes"
	"encoding/hex"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"
)

const vectors = "../../protocol/vectors/"

func equal[T any](t *testing.T, found, expected T) {
	t.Helper()
	if !reflect.DeepEqual(found, expected) {
		t.Fatalf("found    %+v\nexpected %+v", found, expected)
	}
}

func is(t *testing.T, found, expected error) {
	t.Helper()
	if !errors.Is(found, expected) {
		t.Fatalf("found the error %v, expected %v", found, expected)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func vectorBytes(t *testing.T, name string) []byte {
	if _, err := os.Stat(vectors); err != nil {
		t.Skip("the vectors are only in a checkout")
	}
	text := regexp.MustCompile(`#.*|\s`).ReplaceAll(must(os.ReadFile(vectors+name+".hex")), nil)
	return must(hex.DecodeString(string(text)))
}

func vector(t *testing.T, name string) frame {
	f, _, err := readFrame(bytes.NewReader(vectorBytes(t, "valid/"+name)))
	is(t, err, nil)
	return f
}

func vectorNames(folder, pattern string) (names []string) {
	for _, path := range must(filepath.Glob(vectors + folder + "/" + pattern + ".hex")) {
		names = append(names, strings.TrimSuffix(filepath.Base(path), ".hex"))
	}
	return names
}

var (
	permitID      = [16]byte(must(hex.DecodeString("0100000000000001c4e1f26ba8d0937a")))
	reservationID = [16]byte(must(hex.DecodeString("2a000000000000005d1c07e9b3f8a641")))
	team          = Attributes{"team": "t1"}
)

// handles returns the handle of the vectors, and the same with a second meter.
func handles(t *testing.T) (media, llm *handle) {
	media, llm = must(readHandle(vector(t, "prepare_answer"))), must(readHandle(vector(t, "prepare_answer")))
	llm.meters = []string{"requests", "tokens"}
	return media, llm
}

func TestRequestVectors(t *testing.T) {
	media, llm := handles(t)
	image := Attributes{"method": "POST", "path": "/v1/images", "team": "t1", "unread": "x"}
	full := Attributes{"method": "POST", "path": "/v1/images", "team": "t1", "request_id": "req_1"}
	ask := func(h *handle, op, flags uint16, attributes Attributes, e Estimate, sequence uint64) frame {
		q := question{op, flags, e, attributes, nil, false, "", Adjustment{}, 50 * time.Millisecond, 1582633024, sequence, 0}
		return must(q.frame(h))
	}
	followUp := func(op uint16, e Estimate) frame {
		f, _, err := followUpFrame(op, reservationID, llm.meters, e)
		return must(f, err)
	}
	const once = flagDeadline | flagRequestID
	five, tokens := Estimate{Costs: Costs{"requests": 5}}, Costs{"tokens": 4000}
	for name, f := range map[string]frame{
		"hello_retries":       helloFrame("myproxy/1.4", ""),
		"prepare_api":         prepareFrame("media"),
		"prepare_class":       prepareFrame("media/images_post"),
		"session":             {op: opSession},
		"check":               ask(media, opCheck, 0, image, Estimate{}, 0),
		"check_once":          ask(media, opCheck, once, image, Estimate{}, 12),
		"check_may_forget_id": ask(media, opCheck, once|flagMayForgetID, image, Estimate{}, 12),
		"check_last_try":      ask(media, opCheck, once|flagLastTry, image, Estimate{}, 12),
		"check_sparse":        ask(media, opCheck, 0, Attributes{"path": ""}, Estimate{}, 0),
		"check_full":          ask(media, opCheck, flagNumbers|flagRendered|flagDeadline, full, five, 0),
		"peek":                ask(media, opPeek, flagNumbers, image, Estimate{}, 0),
		"report":              ask(media, opReport, 0, image, five, 0),
		"reserve":             ask(llm, opReserve, 0, team, Estimate{Costs: tokens}, 0),
		"reserve_full":        ask(llm, opReserve, once, team, Estimate{tokens, Costs{"tokens": 500}, time.Minute}, 14),
		"release":             {op: opRelease, body: permitID[:]},
		"renew":               renewFrame(permitID),
		"prolong":             followUp(opProlong, Estimate{Costs{"tokens": 6000}, Costs{"tokens": 5000}, time.Minute}),
		"settle":              followUp(opSettle, Estimate{Costs: Costs{"tokens": 1234, "unread": 1}}),
		"cancel":              followUp(opCancel, Estimate{}),
	} {
		expected := vectorBytes(t, "valid/"+name)
		equal(t, name+hex.EncodeToString(f.appendTo(nil, le.Uint64(expected[8:]))), name+hex.EncodeToString(expected))
	}
}

// The client refuses what the invalid requests of the vectors have wrong. A path that is long only in
// normal form is sent.
func TestInvalidRequestsAreNotMade(t *testing.T) {
	_, llm := handles(t)
	path := func(path string) question { return question{attributes: Attributes{"path": path}} }
	for _, q := range []question{
		{Costs: Costs{"tokens": costMax + 1}},
		{Costs: Costs{"tokens": -1}},
		{op: opReserve, Lease: leaseMax + 1},
		{op: opReserve, Lease: time.Microsecond},
		{op: opReserve, AtLeast: Costs{"tokens": -1}},
		{attributes: Attributes{"team": strings.Repeat("é", 513)}},
		path(strings.Repeat("a", 1025)),
	} {
		_, err := q.frame(llm)
		is(t, err, ErrBadRequest)
	}
	for _, q := range []question{path("/" + strings.Repeat("[", 342)), path("/" + strings.Repeat("%5b", 341))} {
		must(q.frame(llm))
	}
	_, _, err := followUpFrame(opSettle, reservationID, llm.meters, Estimate{Costs: Costs{"tokens": costMax + 1}})
	is(t, err, ErrBadRequest)
}

// decode reads any answer as the client would.
func decode(f frame, h *handle) (any, error) {
	switch f.op &^ opAnswer {
	case opHello:
		return readGreeting(f)
	case opPrepare:
		return readHandle(f)
	case opSession:
		return readSession(f)
	case opCheck, opPeek, opReserve, 0x0011: // The answer to CHECK_INLINE has the same form.
		return readDecision(f, h)
	case opReport, opRelease, opRenew:
		return readFirst(f)
	case opProlong, opSettle, opCancel:
		return readReceipt(f, []string{"tokens"})
	}
	if err := f.failure(opCheck); codeOf(err) == 0 {
		return nil, err
	}
	return f.failure(opCheck), nil
}

func TestAnswerVectors(t *testing.T) {
	media, llm := handles(t)
	for name, expected := range map[string]any{
		"prepare_answer": &handle{
			3, 0x1122334455667788, 7, true, false, 429, []string{"method", "path", "team", "request_id"}, media.meters,
			[]string{"images_post", "read"}, []string{"X-Ratelimit-Limit", "Retry-After"}, http.Header{"Cache-Control": {"no-store"}},
		},
		"answer_full": Decision{
			Binding: "images_post", RetryAfter: time.Second, Limits: map[string]Limit{"images_post": {false, 120, 0, time.Second}},
			Header: http.Header{"X-Ratelimit-Limit": {"120"}, "Retry-After": {"1"}, "Content-Type": {"application/json"}},
			Status: 429, Body: []byte(`{"error":"too many"}`), policy: 7, clusterTime: 5e9,
		},
		"answer_permit_full": Decision{
			Allowed: true, Binding: "read", Limits: map[string]Limit{"read": {true, 5, 2, 0}}, Status: 200,
			Header: http.Header{"X-Ratelimit-Limit": {"5"}}, Permit: &Permit{ID: permitID, Lease: 30 * time.Second}, policy: 7, clusterTime: 5e9,
		},
		"reserve_answer": Decision{Allowed: true, Binding: "images_post", policy: 7, clusterTime: 5e9, Reservation: &Reservation{
			ID: reservationID, Lease: 10 * time.Minute, Granted: Costs{"requests": 1, "tokens": 4000}, meters: llm.meters,
		}},
		"answer_denied_by_rule": Decision{Never: true, policy: 7, clusterTime: 5e9},
		"session_answer":        &session{number: 1582633024, idle: time.Hour, busy: make([]bool, 1024)},
		"renew_answer":          int64(2 * time.Minute),
		"renew_answer_not_held": int64(0),
		"prolong_answer":        Receipt{Open, time.Minute, Costs{"tokens": 5500}},
		"settle_answer":         Receipt{Closed, 0, Costs{}},
		"cancel_answer_unknown": Receipt{Unknown, 0, Costs{}},
	} {
		equal(t, must(decode(vector(t, name), llm)), expected)
	}
	equal(t, must(readDecision(vector(t, "answer_failed_open"), llm)).FailedOpen, true)
	equal(t, must(readGreeting(vector(t, "hello_answer"))).inFlight, 256)
	for name, expected := range map[string]error{
		"attribute": ErrBadRequest, "version": ErrRefused, "overloaded": ErrUnavailable, "not_leader": ErrUnavailable,
	} {
		is(t, vector(t, "error_"+name).failure(opCheck), expected)
	}
}

func TestEachAnswerMayGrowButNotShrink(t *testing.T) {
	_, llm := handles(t)
	for _, name := range append(vectorNames("valid", "*answer*"), vectorNames("valid", "error_*")...) {
		if regexp.MustCompile("^(adjust|batch|ping|set)_").MatchString(name) {
			continue
		}
		t.Run(name, func(t *testing.T) {
			f := vector(t, name)
			equal(t, must(decode(frame{f.op, f.flags, append(f.body, 1, 2, 3)}, llm)), must(decode(f, llm)))
			for at := range f.body {
				_, err := decode(frame{f.op, f.flags, f.body[:at]}, llm)
				is(t, err, errDamaged)
				f.body[at] ^= 0xFF
				_, _ = decode(f, llm) // It must not panic.
				f.body[at] ^= 0xFF
			}
		})
	}
}

func TestInvalidAnswerVectors(t *testing.T) {
	media, _ := handles(t)
	for _, name := range append(vectorNames("invalid", "answer_*"), "length_zero", "length_four_gib") {
		f, _, err := readFrame(bytes.NewReader(append(vectorBytes(t, "invalid/"+name), make([]byte, headerBytes)...)))
		if err == nil {
			_, err = decode(f, media)
		}
		is(t, err, errDamaged)
	}
}
