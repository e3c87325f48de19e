package tollkeeper

import (
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// warnEvery is the minimum interval between log lines of the same kind.
const warnEvery = 10 * time.Second

const unknownMetersMax = 64

// kind identifies a type of warning. The value is the log message.
type kind string

const (
	passed        kind = "tollkeeper: no decision, so the request passed (allow)"
	denied        kind = "tollkeeper: no decision, so the request was denied (deny)"
	failedOpen    kind = "tollkeeper: the server failed open, so the request passed"
	passedLocally kind = "tollkeeper: a node gave a local answer, so the request passed"
	refused       kind = "tollkeeper: the setup is refused, so the request was denied"
	badRequest    kind = "tollkeeper: an attribute or a cost cannot be used, so the request was denied"
	notDescribed  kind = "tollkeeper: the function for attributes or costs failed, so the request was denied"
	notPrepared   kind = "tollkeeper: cannot read the policy"
	notRead       kind = "tollkeeper: cannot read the certificates or the token, so the old ones stay"
	notRenewed    kind = "tollkeeper: a permit could not be renewed"
	notReleased   kind = "tollkeeper: a permit or a reservation could not be given back"
	notReported   kind = "tollkeeper: a report could not be sent"
	notSettled    kind = "tollkeeper: a settlement got no answer, so the client keeps trying"
)

// warnings is a rate-limited logger. The first failure of each kind is logged immediately, and
// further failures are summarized once per warnEvery.
type warnings struct {
	logger *slog.Logger
	api    string
	// undecided is set from when a missing decision is logged until the recovery is logged.
	undecided atomic.Bool
	// These misconfigurations are logged only once, because they recur on every request.
	proxy, twice atomic.Bool

	mu      sync.Mutex
	tallies map[kind]*tally
	meters  []string // unknown meters that have already been logged
}

// tally counts the failures of one kind since the last log line.
type tally struct {
	count  int
	reason error
	timer  *time.Timer
}

func (w *warnings) warn(k kind, reason error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if t := w.tallies[k]; t != nil {
		t.count, t.reason = t.count+1, reason
		return
	}
	t := &tally{count: 1, reason: reason}
	w.write(k, t)
	t.timer = time.AfterFunc(warnEvery, func() { w.tick(k, t) })
	if w.tallies == nil {
		w.tallies = map[kind]*tally{}
	}
	w.tallies[k] = t
}

func (w *warnings) once(said *atomic.Bool, message string, details ...any) {
	if !said.Swap(true) {
		w.log().Warn("tollkeeper: "+message, details...)
	}
}

// unknownMeters warns once for each meter in e that is not part of the reservation.
func (w *warnings) unknownMeters(e Estimate, known []string) {
	for _, costs := range []Costs{e.Costs, e.AtLeast} {
		for meter := range costs {
			if !slices.Contains(known, meter) {
				w.unknownMeter(meter, known)
			}
		}
	}
}

func (w *warnings) unknownMeter(meter string, known []string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.meters) >= unknownMetersMax || slices.Contains(w.meters, meter) {
		return
	}
	w.meters = append(w.meters, meter)
	message := "tollkeeper: a meter is not charged, because the reservation has only: " + strings.Join(known, ", ")
	if len(w.meters) == unknownMetersMax {
		message += "; further unknown meters are not logged"
	}
	w.log().Warn(message, "meter", meter)
}

func (w *warnings) tick(k kind, t *tally) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if t.count > 0 {
		w.write(k, t)
		t.timer.Reset(warnEvery)
	} else if w.tallies[k] == t {
		delete(w.tallies, k)
	}
}

func (w *warnings) write(k kind, t *tally) {
	w.log().Warn(string(k), "reason", t.reason.Error(), "count", t.count)
	t.count = 0
	if k == passed || k == denied || k == failedOpen || k == passedLocally || k == refused {
		w.undecided.Store(true)
	}
}

// flush logs and resets all tallies, so that the next failure of each kind is logged immediately.
func (w *warnings) flush() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for k, t := range w.tallies {
		if t.timer.Stop(); t.count > 0 {
			w.write(k, t)
		}
	}
	clear(w.tallies)
}

// decided records that a server made a decision, and logs the recovery if decisions were missing.
func (w *warnings) decided() {
	if w.undecided.Load() && w.undecided.Swap(false) {
		w.log().Info("tollkeeper: decisions are back")
	}
}

func (w *warnings) log() *slog.Logger {
	if w.logger == nil {
		return slog.With("api", w.api)
	}
	return w.logger.With("api", w.api)
}
