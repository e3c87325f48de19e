package tollkeeper

// This file records the middleware's checks in the request context, and detects common middleware
// misconfigurations.

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"strings"
)

// passage records the inputs and the result of one middleware's check of a request.
type passage struct {
	client     *Client
	attributes Attributes
	costs      Costs
	decision   *Decision // nil if no server made a decision
	earlier    *passage
}

type checkKey struct{}

// DecisionFrom returns the decision that [Client.Middleware] stored in a request's context. If the
// request was checked more than once, DecisionFrom returns the most recent decision. The boolean is
// false if no server made a decision.
func DecisionFrom(ctx context.Context) (Decision, bool) {
	if last := lastCheck(ctx); last != nil && last.decision != nil {
		return *last.decision, true
	}
	return Decision{}, false
}

func lastCheck(ctx context.Context) *passage {
	last, _ := ctx.Value(checkKey{}).(*passage)
	return last
}

// isRepeated reports whether the request has already passed an identical check.
func (p *passage) isRepeated() bool {
	for other := p.earlier; other != nil; other = other.earlier {
		if other.client.target != p.client.target {
			continue
		}
		log := &p.client.log
		if other.client.config.API == p.client.config.API && maps.Equal(other.attributes, p.attributes) && maps.Equal(other.costs, p.costs) {
			log.once(&log.twice, "a request meets the middleware twice, and counts once")
			return true
		}
		defer log.once(&log.twice, "a request meets the middleware twice, and counts twice in each limit that applies both times")
	}
	return false
}

// lookForProxy warns once if the request has forwarding headers but is still limited by the proxy's
// own IP address.
func (c *Client) lookForProxy(r *http.Request, ip string) {
	h := c.handle.Load()
	if c.log.proxy.Load() || h == nil || ip != address(r) || !slices.Contains(h.slots, "ip") {
		return
	}
	named := slices.Concat(r.Header["X-Forwarded-For"], r.Header["Forwarded"], r.Header["X-Real-Ip"])
	words := strings.FieldsFunc(strings.Join(named, ","), func(letter rune) bool { return strings.ContainsRune(" \t,;=\"[]", letter) })
	isOwn := func(word string) bool {
		return strings.HasPrefix(strings.TrimPrefix(word, "::ffff:")+":", strings.TrimPrefix(ip, "::ffff:")+":")
	}
	if len(words) > 0 && !slices.ContainsFunc(words, isOwn) {
		c.log.once(&c.log.proxy, "all callers behind a proxy share one counter: set RemoteAddr before this middleware, or return ip from Attributes", "proxy", ip)
	}
}

// handBack copies changes that inner handlers made to r back to the original request. Outer metrics
// middleware reads the matched pattern, and net/http needs the form to delete its temporary files.
func handBack(r, original *http.Request) {
	if r.Pattern != original.Pattern || r.MultipartForm != original.MultipartForm || len(r.Form) != len(original.Form) {
		*original = *r.WithContext(original.Context())
	}
}
