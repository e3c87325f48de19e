//! What comes of resolving a request: the positions of its charges, or an error.

use core::ops::Range;

use tollkeeper_engine::charge::Charge;

use super::request::ValueProblem;

/// Where the charges of a request are, and what else resolving found out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolved {
    pub(in crate::runtime) charges_at: usize,
    pub(in crate::runtime) limits_at: usize,
    pub(in crate::runtime) count: usize,
    /// Whether no limit is for the request, not even one that is off. Such a request is allowed.
    pub unmatched: bool,
    /// Index in [`Handle::rules`](crate::Handle::rules) of the rule that answers the request. Then
    /// there are no charges, and the caller takes the decision from
    /// [`Rules::decision`](crate::Rules::decision) instead of the engine.
    pub rule: Option<u16>,
    /// Index of the customer's tier, if one was found.
    pub(crate) tier: Option<u16>,
    /// What a limit in shadow mode needs and the request lacks. The limit has no charge then, and
    /// would deny the request if it were enforced.
    pub unusable_attribute: Option<UnusableAttribute>,
    /// Whether it is free for some limit. Then the decision needs
    /// [`Limits::mark_zero_cost_allowed`](crate::Limits::mark_zero_cost_allowed).
    pub has_zero_cost: bool,
    /// Whether a limit with `keep` is off for it. [`Handle::unbilled_totals`](crate::Handle::unbilled_totals)
    /// finds those.
    pub is_unbilled: bool,
    /// Whether the request is a report with [skipped limits](crate::SkippedLimit).
    pub has_skipped: bool,
}

/// An attribute that a limit needs, and that is missing or cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnusableAttribute {
    /// Index in [`Handle::limits`](crate::Handle::limits).
    pub limit: u16,
    /// Index in [`Handle::slots`](crate::Handle::slots).
    pub slot: u16,
}

impl Resolved {
    /// A request without charges so far. They will be appended at these positions.
    #[inline(always)]
    pub(in crate::runtime) fn empty(charges_at: usize, limits_at: usize) -> Self {
        Self {
            charges_at,
            limits_at,
            count: 0,
            unmatched: true,
            rule: None,
            tier: None,
            unusable_attribute: None,
            has_zero_cost: false,
            is_unbilled: false,
            has_skipped: false,
        }
    }

    /// Removes from the buffers all that was appended for this request.
    #[inline(always)]
    pub(in crate::runtime) fn discard(&self, charges: &mut Vec<Charge>, limits: &mut Vec<u16>) {
        charges.truncate(self.charges_at);
        limits.truncate(self.limits_at);
    }

    /// Positions of the charges in the buffer that [`Handle::resolve`](crate::Handle::resolve)
    /// appended to.
    pub fn charges(&self) -> Range<usize> {
        self.charges_at..self.charges_at + self.count
    }

    /// Positions of the limit indexes, one for each charge and in the same order.
    pub fn limits(&self) -> Range<usize> {
        self.limits_at..self.limits_at + self.count
    }
}

/// Why a request could not be resolved. Nothing was appended to the buffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResolveError {
    /// Caller: a value is missing or wrong. Such a request is denied.
    BadAttribute {
        /// Index in [`Handle::limits`](crate::Handle::limits) of the limit that needs the value.
        /// `None`: the router or a rule needs it.
        limit: Option<u16>,
        /// Index in [`Handle::slots`](crate::Handle::slots).
        slot: u16,
        /// What is wrong.
        problem: ValueProblem,
    },
    /// Caller: a cost is above [`UNITS_MAX`](tollkeeper_engine::quota::UNITS_MAX).
    CostTooLarge {
        /// Index in [`Handle::limits`](crate::Handle::limits).
        limit: u16,
        /// The amount of the limit's meter.
        found: u64,
    },
    /// Operator: more limits apply to one request than the engine can decide together.
    TooManyLimits {
        /// How many apply.
        found: usize,
    },
    /// Caller: an adjustment names no limit, and several links of a chain may have paid.
    UnknownPayer {
        /// Index in [`Handle::limits`](crate::Handle::limits) of a later link.
        limit: u16,
    },
}
