package tollkeeper

import (
	"errors"
	"fmt"
)

// Error categories. Unless its context was cancelled, a failed call returns an error that matches
// one of these with [errors.Is]. A denial is not an error.
var (
	// ErrUnavailable indicates that no decision was received. A later call may succeed.
	ErrUnavailable = errors.New("tollkeeper is unavailable")
	// ErrBadRequest indicates a missing or invalid attribute or cost.
	ErrBadRequest = errors.New("tollkeeper cannot use the request")
	// ErrRefused indicates a configuration error: an unknown API or class, an invalid token or
	// certificate, or a missing permission.
	ErrRefused = errors.New("tollkeeper refuses the setup")
)

var (
	errClosed     = fmt.Errorf("%w: the client is closed", ErrUnavailable)
	errFull       = fmt.Errorf("%w: %d calls wait already", ErrUnavailable, callsMax)
	errSilent     = fmt.Errorf("%w: no answer in time", ErrUnavailable)
	errRetired    = fmt.Errorf("%w: the node stops or does not answer", ErrUnavailable)
	errRotated    = fmt.Errorf("%w: the token has been rotated", ErrUnavailable)
	errDamaged    = fmt.Errorf("%w: the answer is damaged", ErrUnavailable)
	errFailedOpen = fmt.Errorf("%w: the server failed open", ErrUnavailable)
	errInDoubt    = fmt.Errorf("%w: an earlier try may have counted", ErrUnavailable)
	errLocal      = errors.New("no exact decision was possible")
)

// Protocol error codes that the client handles.
const (
	codeTooLarge       = 0x0105
	codeTimedOut       = 0x0107
	codeUnknownHandle  = 0x010A
	codeStaleHandle    = 0x010B
	codeBadAttribute   = 0x010C
	codeBadLimit       = 0x010D
	codeBadCost        = 0x010E
	codeDeadline       = 0x010F
	codeUnknownOutcome = 0x0110
	codeUnknownSession = 0x0111
	codeStaleSequence  = 0x0112
	codeEnded          = 0x0113
	codeForbidden      = 0x0202
	codeTableFull      = 0x0203
	codeOverloaded     = 0x0204
	codeNoQuorum       = 0x0206
	codeNotLeader      = 0x0207
	codeInternal       = 0x0301
)

// ServerError is an ERROR response from a server. Use [errors.As] to extract it from an error.
type ServerError struct {
	Code    uint16 // see section 7 of protocol/SPEC.md
	Message string
}

// Error returns the error's category, message and code.
func (e *ServerError) Error() string {
	return fmt.Sprintf("%v: %s (error 0x%04X)", e.Unwrap(), e.Message, e.Code)
}

// Unwrap returns the error's category: [ErrBadRequest], [ErrRefused] or [ErrUnavailable].
func (e *ServerError) Unwrap() error {
	switch e.Code {
	case codeTooLarge, codeBadAttribute, codeBadLimit, codeBadCost:
		return ErrBadRequest
	case codeTimedOut:
		return ErrUnavailable
	}
	if 0x0101 <= e.Code && e.Code < codeUnknownHandle || e.Code == 0x0201 || e.Code == codeForbidden {
		return ErrRefused
	}
	return ErrUnavailable
}

// codeOf returns the code of a [ServerError], or 0 for any other error.
func codeOf(err error) uint16 {
	if sent, ok := errors.AsType[*ServerError](err); ok {
		return sent.Code
	}
	return 0
}
