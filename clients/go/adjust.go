package tollkeeper

// This file implements charges and refunds after the fact.

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"
)

const requestIDBytesMax = 255

// Adjustment describes a charge or refund for [Client.Adjust].
type Adjustment struct {
	// Units is the amount to charge, or to refund if negative. The range is -2^53 to 2^53.
	Units int64
	// Limit selects one limit: "NAME", or "NAME.WINDOW" if the limit has several windows. By
	// default, all applicable limits are adjusted.
	Limit string
	// Only restricts the adjustment to Limit itself. By default, a limit in a split (spillover)
	// chain is adjusted together with the limits that follow it. Only requires Limit.
	Only bool
	// Charged is the decision that charged the units being refunded. Without Charged or ChargedAt,
	// units that have already been replenished over time are refunded a second time.
	Charged *Decision
	// ChargedAt is the time of the original charge, for callers that no longer have the decision.
	// Set at most one of Charged and ChargedAt, and only for a refund.
	ChargedAt time.Time
	// RequestID is an optional idempotency key of up to 255 bytes, which makes it safe to retry
	// after an error.
	RequestID string
}

// Adjust charges or refunds units at most once, and returns the number of matching counters. Adjust
// requires the "adjust" permission, and also "check" unless RequestID is set.
//
// If the error is [ErrBadRequest] or [ErrRefused], nothing was changed. After any other error the
// outcome is unknown, so retry only with the same RequestID.
func (c *Client) Adjust(ctx context.Context, attributes Attributes, adjustment Adjustment) (int, error) {
	if err := adjustment.validate(); err != nil {
		return 0, fmt.Errorf("%w: %w", ErrBadRequest, err)
	}

	k := call{client: c, ctx: ctx, exactOnly: true}
	q := question{op: opAdjust, flags: adjustment.flags(), attributes: attributes, adjustment: adjustment}
	var counters int
	err := c.ask(&k, &q, nil, func(answer frame, _ *handle) (err error) {
		counters, err = readCounters(answer)
		return err
	})

	isRefusal := errors.Is(err, ErrBadRequest) || errors.Is(err, ErrRefused)
	if isRefusal && k.mayBeCharged {
		return 0, fmt.Errorf("%w: %v", errInDoubt, err)
	}
	return counters, err
}

func (a *Adjustment) validate() error {
	hasDecision, hasTime := a.Charged != nil, !a.ChargedAt.IsZero()
	timeFits := a.ChargedAt.Unix() > 0 && a.ChargedAt.Before(time.Unix(0, math.MaxInt64))

	switch {
	case a.Units < -costMax || a.Units > costMax:
		return fmt.Errorf("the units must be between -2^53 and 2^53, but are %d", a.Units)
	case a.Only && a.Limit == "":
		return errors.New("an adjustment with Only needs a Limit")
	case len(a.RequestID) > requestIDBytesMax:
		return fmt.Errorf("a request id may have %d bytes, but has %d", requestIDBytesMax, len(a.RequestID))
	case hasDecision && hasTime:
		return errors.New("give Charged or ChargedAt, but not both")
	case (hasDecision || hasTime) && a.Units > 0:
		return errors.New("only a refund may have Charged or ChargedAt")
	case hasDecision && a.Charged.clusterTime == 0:
		return errors.New("the decision in Charged does not come from a server")
	case hasTime && !timeFits:
		return fmt.Errorf("no charge can have the time %v", a.ChargedAt)
	}
	return nil
}

func (a *Adjustment) flags() (flags uint16) {
	if a.Only {
		flags |= flagOnly
	}
	if a.Charged != nil {
		flags |= flagChargedAt
	}
	if a.RequestID != "" || !a.ChargedAt.IsZero() {
		flags |= flagTrailer
	}
	return flags
}
