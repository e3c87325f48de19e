package tollkeeper

import (
	"context"
	"encoding/json"
)

// Usage has the limits that count one caller apart from others. The caller may see all of it.
type Usage struct {
	Limits []OwnLimit `json:"limits"`
}

// OwnLimit is one counter of a caller. Limit and Remaining are nil if it is unlimited.
type OwnLimit struct {
	Name string `json:"name"`
	// Scope is the route, class or entry, if the limit has a counter for each.
	Scope         string `json:"scope,omitempty"`
	Meter         string `json:"meter"`
	Limit         *int64 `json:"limit"`
	Used          int64  `json:"used"`
	Remaining     *int64 `json:"remaining"`
	WindowSeconds *int64 `json:"window_seconds"`
	// Reset says when all units are back, in seconds since the epoch.
	Reset *int64 `json:"reset"`
}

// Usage returns the limits of the caller with these attributes, on all routes. It charges nothing.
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
