package tollkeeper

// This file queues settlements and cancellations that received no response, and retries them one at
// a time. A retry never charges twice, because the server closes a reservation only once.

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
	// pendingTimeMax is how long to keep retrying: the maximum lifetime of a reservation plus the
	// grace period for late settlements. Only the server knows when a particular lease expires.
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
	text    string // logged so that an operator can apply the settlement manually
	beganAt time.Time
}

type settlements struct {
	client *Client

	mu        sync.Mutex
	pending   []*settlement // in retry order
	isSending bool
}

// send sends a settlement synchronously. If no response arrives, send queues the settlement for
// retry and returns the error.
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

// next returns the first pending settlement and rotates it to the back, to avoid head-of-line
// blocking. If next returns nil, the sending goroutine must exit.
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

// remove deletes a settlement from the queue, and reports whether the settlement was pending.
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

// close abandons and logs all pending settlements. The client's context must already be cancelled,
// so that no more can be queued.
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

// isUnanswered reports whether a settlement that failed with err must be retried. That includes a
// cancelled context, because the cost was incurred even if the caller has gone.
func isUnanswered(err error) bool {
	return errors.Is(err, ErrUnavailable) || errors.Is(err, context.Canceled)
}
