package tollkeeper

import (
	"slices"
	"sync"
	"time"
)

const (
	windowMax   = 1024
	sessionsMax = 16
)

// session assigns sequence numbers to requests, so that the server can deduplicate retries.
type session struct {
	number uint64
	idle   time.Duration
	last   uint64
	// busy has one entry per sequence number in the server's deduplication window. An entry is true
	// while its call is in progress.
	busy        []bool
	keptAliveAt time.Time
}

// requestID is the idempotency key that all attempts of one call share.
type requestID struct {
	session  *session
	sequence uint64
	// mayForget allows the server to decide the first attempt from a quota share.
	mayForget bool
}

// sessions allocates idempotency keys. A new key never pushes a key that is still in use out of the
// server's deduplication window.
type sessions struct {
	mu   sync.Mutex
	open []*session
	// opening is non-nil while a call is opening a session, and is closed when that call finishes
	// opening.
	opening chan struct{}
}

// take allocates an idempotency key. If none is available, take returns a channel to wait on. If
// the channel is nil too, the caller must open a session and then call opened.
func (s *sessions) take() (id requestID, wait <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, one := range s.open {
		if busy := &one.busy[(one.last+1)%uint64(len(one.busy))]; !*busy {
			*busy = true
			one.last++
			// Decisions from quota shares do not keep the session alive, so some keys must go
			// through the Raft log.
			mayForget := time.Since(one.keptAliveAt) < one.idle/4
			if !mayForget {
				one.keptAliveAt = time.Now()
			}
			return requestID{one, one.last, mayForget}, nil
		}
	}
	if s.opening != nil {
		return id, s.opening
	}
	s.opening = make(chan struct{})
	return id, nil
}

func (s *sessions) opened() {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.opening)
	s.opening = nil
}

// add registers a new session, and evicts the oldest session if the list is full. Calls in progress
// keep their keys.
func (s *sessions) add(one *session) {
	s.mu.Lock()
	defer s.mu.Unlock()
	one.keptAliveAt = time.Now()
	s.open = slices.Insert(s.open[:min(len(s.open), sessionsMax-1)], 0, one)
}

func (s *sessions) free(id requestID) {
	if id.session != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		id.session.busy[id.sequence%uint64(len(id.session.busy))] = false
	}
}

// forget removes a session that the server no longer knows, together with all older sessions.
func (s *sessions) forget(one *session) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if at := slices.Index(s.open, one); at >= 0 {
		s.open = s.open[:at]
	}
}
