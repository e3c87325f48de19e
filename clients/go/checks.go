package tollkeeper

// This file keeps the checks of a request in its context, and finds mistakes in how the middleware is set up.

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"strings"
)

// passage is what one middleware has asked about a request, and what it got.
type passage struct {
	client     *Client
	attributes Attributes
	costs      Costs
	decision   *Decision // nil if no server has decided
	earlier    *passage
}

type checkKey struct{}

// DecisionFrom returns the middleware's decision about the request with this context. It is that of
// the last check. The result is false if no server has decided.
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

// isRepeated reports whether the request has passed the same check before.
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

// lookForProxy warns if a proxy names callers, and the address that counts is still its own.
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

// handBack shows outer handlers what inner ones have noted in a copy of the request. Metrics read the
// pattern that has matched, and net/http removes the files of a form.
func handBack(r, original *http.Request) {
	if pattern(r) != pattern(original) || r.MultipartForm != original.MultipartForm || len(r.Form) != len(original.Form) {
		*original = *r.WithContext(original.Context())
	}
}
