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

// session numbers requests, so that the server performs each only once.
type session struct {
	number uint64
	idle   time.Duration
	last   uint64
	// busy has a place for each sequence that the server remembers. It is true while the call lasts.
	busy        []bool
	keptAliveAt time.Time
}

// requestID belongs to one call, for all its tries.
type requestID struct {
	session  *session
	sequence uint64
	// mayForget lets the server answer the first try from memory.
	mayForget bool
}

// sessions gives out request ids, and never one that makes the server forget another that is in use.
type sessions struct {
	mu   sync.Mutex
	open []*session
	// opening is closed when the call that opens a session has finished with that.
	opening chan struct{}
}

// take returns an id. If there is none, it returns a channel to wait for, or else asks the caller
// to open a session and to call opened.
func (s *sessions) take() (id requestID, wait <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, one := range s.open {
		if busy := &one.busy[(one.last+1)%uint64(len(one.busy))]; !*busy {
			*busy = true
			one.last++
			// An answer from memory is no use of the session, so some ids must go through the log.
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

// add takes a new session. It may push out the oldest, whose calls go on with their ids.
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

// forget drops a session that the server does not know, and those that are older.
func (s *sessions) forget(one *session) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if at := slices.Index(s.open, one); at >= 0 {
		s.open = s.open[:at]
	}
}
