package tollkeeper

import (
	"context"
	"errors"
	"maps"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"
)

// renewAfterMin is the minimum renewal interval, so that a very short lease cannot flood the
// server.
const renewAfterMin = 5 * time.Millisecond

var errLeaseEnded = errors.New("its lease has ended")

// Middleware returns a handler that rate limits requests to next. Denied requests get the response
// defined by the policy, and allowed requests get the policy's headers. The middleware also waits
// for delays and permits, renews and releases permits, and reports response statuses.
func (c *Client) Middleware(next http.Handler) http.Handler {
	if c.isOff {
		c.log.log().Warn("tollkeeper: TOLLKEEPER_OFF is set, so every request passes without a check", "api", c.config.API)
		return next
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		attributes, costs, err := c.describe(r)
		if errors.Is(err, errTooLarge) {
			http.Error(w, http.StatusText(http.StatusRequestEntityTooLarge), http.StatusRequestEntityTooLarge)
			return
		} else if err != nil {
			c.log.warn(notDescribed, err)
			http.Error(w, http.StatusText(http.StatusInternalServerError), http.StatusInternalServerError)
			return
		}
		asked := &passage{client: c, attributes: maps.Clone(attributes), costs: costs, earlier: lastCheck(r.Context())}
		if asked.isRepeated() {
			next.ServeHTTP(w, r)
			return
		}
		original := r
		r = r.WithContext(context.WithValue(r.Context(), checkKey{}, asked))
		defer func() { handBack(r, original) }()
		// The check ignores the request's context. Otherwise, an HTTP client could avoid being
		// counted by half-closing its connection. On error, decide logs it and returns the fallback
		// decision.
		q := question{op: opCheck, flags: flagNumbers | uint16(c.takePlace()), attributes: attributes, request: r, Costs: costs}
		q.hidesLimit = c.mayHideLimit(attributes, r)
		d, err := c.decide(context.Background(), q)
		var readingAhead <-chan *http.Request
		if d.waiter != nil {
			readingAhead = startReadAhead(r)
			d, err = c.awaitPermit(r.Context(), q, d)
		}
		if err == nil {
			asked.decision = &d
		}
		c.lookForProxy(r, attributes["ip"])
		if d.Delay == 0 {
			c.freePlace()
		}
		if d.Permit != nil {
			defer c.hold(r.Context(), d)()
		}
		if readingAhead != nil {
			// With a delay, awaitTurn notices the done context, and also calls freePlace.
			if r = <-readingAhead; r.Context().Err() != nil && d.Delay == 0 {
				http.Error(w, http.StatusText(http.StatusServiceUnavailable), http.StatusServiceUnavailable)
				return
			}
		}
		if !d.Allowed {
			c.deny(w, r, d, err == nil)
			return
		}
		if d.Delay > 0 {
			buffered := c.awaitTurn(r, d.Delay)
			if buffered == nil {
				http.Error(w, http.StatusText(http.StatusServiceUnavailable), http.StatusServiceUnavailable)
				return
			}
			r = buffered
		}
		response := &response{ResponseWriter: w, request: r, header: d.Header}
		if h := c.handle.Load(); h != nil && h.countsReports {
			addParts(attributes, r, h) // The check may have used a different handle, or none.
			response.onStatus = func(status int) {
				attributes["status"] = strconv.Itoa(status)
				c.errand(notReported, func(k *call) error { return c.report(k, attributes, costs) })
			}
		}
		// This takes effect only if next panics before writing a status. The panic still
		// propagates.
		defer response.begin(http.StatusInternalServerError)
		next.ServeHTTP(response, r)
		response.begin(http.StatusOK)
	})
}

// deny writes the response for a denied request. OnDenied is called only if a server made the
// decision.
func (c *Client) deny(w http.ResponseWriter, r *http.Request, d Decision, isDecided bool) {
	if c.config.OnDenied != nil && isDecided {
		own := &response{ResponseWriter: w, request: r, header: d.Header.Clone()}
		own.header.Del("Content-Type")
		if c.config.OnDenied(own, r, d); own.begun {
			return
		}
	}
	maps.Copy(w.Header(), d.Header)
	if d.Header["Content-Type"] == nil {
		w.Header()["Content-Type"] = nil // Disable content type sniffing in net/http.
	}
	w.WriteHeader(d.Status)
	_, _ = w.Write(d.Body) // Fails only if the client disconnected or no body is allowed.
}

func address(r *http.Request) string {
	if host, _, err := net.SplitHostPort(r.RemoteAddr); err == nil {
		return host
	}
	return r.RemoteAddr // Proxy middleware often sets RemoteAddr without a port.
}

func (c *Client) describe(r *http.Request) (Attributes, Costs, error) {
	attributes := Attributes{"method": strings.ToUpper(r.Method), "path": sendablePath(wholePath(r))}
	if ip := address(r); ip != "" {
		attributes["ip"] = ip
	}
	if c.config.Attributes != nil {
		own, err := withKeptBody(r, c.config.Attributes)
		if err != nil {
			return nil, nil, err
		}
		for name, value := range own {
			if value != "" {
				attributes[name] = value
			}
		}
	}
	if c.config.Costs == nil {
		return attributes, nil, nil
	}
	costs, err := withKeptBody(r, c.config.Costs)
	return attributes, maps.Clone(costs), err
}

// mayHideLimit reports whether a "." or ".." path segment could bypass a limit. The result is true
// for any path with such a segment, unless the server confirms that no limit or rule matches when
// the segments are treated as literal text.
func (c *Client) mayHideLimit(attributes Attributes, r *http.Request) bool {
	asText := dotsAsText(attributes["path"])
	if asText == attributes["path"] {
		return false
	}
	attributes = maps.Clone(attributes)
	attributes["path"] = asText
	d, _ := c.decide(context.Background(), question{op: opPeek, attributes: attributes, request: r})
	return !d.unmatched
}

// wholePath returns the path that [http.ServeMux] routes on, including any prefix removed by
// [http.StripPrefix].
func wholePath(r *http.Request) string {
	path := r.URL.EscapedPath()
	if sent, _, _ := strings.Cut(r.RequestURI, "?"); sent != path {
		if whole, err := url.ParseRequestURI(sent); err == nil && strings.HasSuffix(whole.Path, r.URL.Path) {
			return whole.EscapedPath()
		}
	}
	return path
}

// hold renews the decision's permit in the background, and releases the permit when ctx is done or
// release is called.
func (c *Client) hold(ctx context.Context, d Decision) (release func()) {
	ctx, cancel := context.WithCancel(ctx)
	release = sync.OnceFunc(func() {
		cancel()
		c.giveBack(d)
	})
	go func() {
		every := max(d.Permit.Lease/3, renewAfterMin)
		for next := time.Now().Add(every); sleep(ctx, time.Until(next)); {
			next = time.Now().Add(every)
			lease, err := d.Permit.Renew(ctx)
			if ctx.Err() != nil {
				break
			}
			if err != nil {
				c.log.warn(notRenewed, err)
			} else if lease == 0 {
				c.log.warn(notRenewed, errLeaseEnded)
				return
			}
		}
		release()
	}()
	return release
}
