package tollkeeper

// This file keeps the settlements and cancellations that got no answer, and sends them again, one
// at a time. A repeat never charges twice, because the server ends a reservation only once.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

const (
	pendingMax = 10_000
	// pendingTimeMax is the longest life of a reservation, and the time for a late settlement. Only
	// the server knows when a lease ends.
	pendingTimeMax = leaseMax + 10*time.Minute
	pendingPause   = 250 * time.Millisecond
)

var (
	errPendingFull = fmt.Errorf("%d settlements are pending already", pendingMax)
	errTooLate     = errors.New("no server answered in time")
	errGone        = errors.New("either an earlier try has counted, or the server has forgotten the reservation")
)

type settlement struct {
	request frame
	text    string // what an operator needs to make up for it
	beganAt time.Time
}

type settlements struct {
	client *Client

	mu        sync.Mutex
	pending   []*settlement // the next to send is first
	isSending bool
}

// send sends a settlement for its caller. If no answer comes, it fails and keeps the settlement.
func (s *settlements) send(ctx context.Context, one *settlement) (Receipt, error) {
	receipt, err := s.try(ctx, one)
	if err == nil {
		s.remove(one)
	} else if isUnanswered(err) {
		s.keep(one, err)
	}
	return receipt, err
}

func (s *settlements) try(ctx context.Context, one *settlement) (Receipt, error) {
	return repeat(&call{client: s.client, ctx: ctx}, one.request, func(answer frame) (Receipt, error) {
		return readReceipt(answer, nil)
	})
}

func (s *settlements) keep(one *settlement, why error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case slices.Contains(s.pending, one):
	case s.client.life.Err() != nil:
		s.giveUp(one, errClosed)
	case len(s.pending) >= pendingMax:
		s.giveUp(one, errPendingFull)
	default:
		s.client.log.warn(notSettled, why)
		s.pending = append(s.pending, one)
		if !s.isSending {
			s.isSending = true
			go s.sendAll()
		}
	}
}

func (s *settlements) sendAll() {
	for sleep(s.client.life, pendingPause) {
		for {
			one := s.next()
			if one == nil {
				return
			}
			err := s.sendAgain(one)
			if isUnanswered(err) {
				break
			}
			if s.remove(one) && err != nil {
				s.giveUp(one, err)
			}
		}
	}
}

func (s *settlements) sendAgain(one *settlement) error {
	if time.Since(one.beganAt) >= pendingTimeMax {
		return errTooLate
	}
	receipt, err := s.try(s.client.life, one)
	if err == nil && receipt.State == Unknown {
		return errGone
	}
	return err
}

// next returns the first settlement and moves it to the end, so that one which always fails does
// not hold up the others. After nil, the sender must end.
func (s *settlements) next() *settlement {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.pending) == 0 {
		s.isSending = false
		return nil
	}
	one := s.pending[0]
	s.pending = append(s.pending[1:], one)
	return one
}

// remove reports whether the settlement was pending.
func (s *settlements) remove(one *settlement) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	at := slices.Index(s.pending, one)
	if at >= 0 {
		s.pending = slices.Delete(s.pending, at, at+1)
	}
	return at >= 0
}

func (s *settlements) isEmpty() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.pending) == 0
}

// close gives up all that are pending. The client's life must have ended, so that none is added.
func (s *settlements) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, one := range s.pending {
		s.giveUp(one, errClosed)
	}
	s.pending = nil
}

func (s *settlements) giveUp(one *settlement, why error) {
	message := "tollkeeper: stopped sending `" + one.text + "`, which may have counted"
	s.client.log.log().Warn(message, "reason", why.Error())
}

// isUnanswered includes a cancelled context: the work has its cost even if its caller has left.
func isUnanswered(err error) bool {
	return errors.Is(err, ErrUnavailable) || errors.Is(err, context.Canceled)
}
