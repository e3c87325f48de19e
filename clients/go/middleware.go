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

// renewAfterMin keeps a tiny lease from flooding the server with renewals.
const renewAfterMin = 5 * time.Millisecond

var errLeaseEnded = errors.New("its lease has ended")

// Middleware limits the requests to next. It answers denied requests as the policy says, and adds
// the policy's headers to the others. It also waits out delays, holds permits and sends reports.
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
		// The check does not end with the request's context. Otherwise a caller could pass
		// uncounted by closing its side of the connection. An error is logged, and d follows it.
		q := question{op: opCheck, flags: flagNumbers | uint16(c.takePlace()), attributes: attributes, request: r, Estimate: Estimate{Costs: costs}}
		q.hidesLimit = c.mayHideLimit(attributes, r)
		d, err := c.decide(context.Background(), q)
		if err == nil {
			asked.decision = &d
		}
		c.lookForProxy(r, attributes["ip"])
		if d.Delay == 0 {
			c.freePlace()
		}
		if !d.Allowed {
			c.deny(w, r, d, err == nil)
			return
		}
		if d.Permit != nil {
			defer c.hold(r.Context(), d)()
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
			addParts(attributes, r, h) // The check may have had another handle, or none.
			response.onStatus = func(status int) {
				attributes["status"] = strconv.Itoa(status)
				c.errand(notReported, func(k *call) error { return c.report(k, attributes, costs) })
			}
		}
		// This counts only if next panics before it has sent a status. The panic goes on.
		defer response.begin(http.StatusInternalServerError)
		next.ServeHTTP(response, r)
		response.begin(http.StatusOK)
	})
}

// deny answers a request that may not pass. The application gets to answer those that a server has decided.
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
		w.Header()["Content-Type"] = nil // This keeps net/http from guessing one.
	}
	w.WriteHeader(d.Status)
	_, _ = w.Write(d.Body) // This fails only if the caller has left or wants no body.
}

func address(r *http.Request) string {
	if host, _, err := net.SplitHostPort(r.RemoteAddr); err == nil {
		return host
	}
	return r.RemoteAddr // Middleware for proxies often sets it without a port.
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

// mayHideLimit reports whether the path has a segment . or .., unless the server says that the
// policy has no limit and no rule for the request if these are text.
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

// wholePath returns the path that [http.ServeMux] routes by, with what [http.StripPrefix] has cut off.
func wholePath(r *http.Request) string {
	path := r.URL.EscapedPath()
	if sent, _, _ := strings.Cut(r.RequestURI, "?"); sent != path {
		if whole, err := url.ParseRequestURI(sent); err == nil && strings.HasSuffix(whole.Path, r.URL.Path) {
			return whole.EscapedPath()
		}
	}
	return path
}

// hold renews the permit of a decision. It releases it when ctx ends or the result is called.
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
