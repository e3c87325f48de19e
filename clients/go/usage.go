package tollkeeper

import (
	"context"
	"encoding/json"
)

// Usage lists the limits that count one caller separately from other callers. All of the data is
// safe to show to that caller.
type Usage struct {
	Limits []OwnLimit `json:"limits"`
}

// OwnLimit is the state of one of a caller's counters. Limit and Remaining are nil if unlimited.
type OwnLimit struct {
	Name string `json:"name"`
	// Scope is the route, class or entry, if the limit has a separate counter for each.
	Scope         string `json:"scope,omitempty"`
	Meter         string `json:"meter"`
	Limit         *int64 `json:"limit"`
	Used          int64  `json:"used"`
	Remaining     *int64 `json:"remaining"`
	WindowSeconds *int64 `json:"window_seconds"`
	// Reset is when the limit is fully replenished, in Unix seconds.
	Reset *int64 `json:"reset"`
}

// Usage returns the usage, across all routes, of the caller identified by attributes. Usage does
// not charge any limit.
func (c *Client) Usage(ctx context.Context, attributes Attributes) (Usage, error) {
	var usage Usage
	q := question{op: opUsage, attributes: attributes}
	err := c.ask(&call{client: c, ctx: ctx}, &q, nil, func(answer frame, _ *handle) error {
		r := reader{b: answer.body}
		r.require(json.Unmarshal(r.take(r.uint(4)), &usage) == nil)
		return r.err()
	})
	return usage, err
}
