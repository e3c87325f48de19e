//! The result of resolving a request to charges.

use core::ops::Range;

use tollkeeper_engine::charge::Charge;

use super::request::ValueProblem;

/// The position of a request's charges in the caller's buffers, and what else resolving found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolved {
    pub(in crate::runtime) charges_at: usize,
    pub(in crate::runtime) limits_at: usize,
    pub(in crate::runtime) count: usize,
    /// True if no limit applies to the request, not even one that is off. The request is then
    /// allowed.
    pub unmatched: bool,
    /// The rule that decides the request, as an index into [`Handle::rules`](crate::Handle::rules).
    /// If set, there are no charges, and the caller must use
    /// [`Rules::decision`](crate::Rules::decision) instead of the engine.
    pub rule: Option<u16>,
    /// The index of the customer's tier.
    pub(crate) tier: Option<u16>,
    /// An attribute that a limit in shadow mode needs and cannot use. That limit has no charge, and
    /// would deny the request if it were enforced.
    pub unusable_attribute: Option<UnusableAttribute>,
    /// Whether the request costs nothing on some limit. If not,
    /// [`Handle::finish`](crate::Handle::finish) changes only denials by overrides.
    pub has_zero_cost: bool,
    /// Whether a limit with `keep` or `otherwise` is off for the request, so that totals may miss
    /// it. [`Handle::unbilled_totals`](crate::Handle::unbilled_totals) finds the affected totals.
    pub is_unbilled: bool,
    /// Whether such a limit could not use the request's attributes, and let the request pass
    /// because the limit is not enforced.
    pub is_unbillable: bool,
    /// Whether the request is a report with [skipped limits](crate::SkippedLimit).
    pub has_skipped: bool,
    /// A report's status that is not a number, and that the limit's cost table makes free. The
    /// total is exact, but the caller should log the status, which may be a gateway's mistake.
    pub free_status: Option<UnusableAttribute>,
}

/// An attribute that a limit needs, but that is missing or invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnusableAttribute {
    /// An index into [`Handle::limits`](crate::Handle::limits).
    pub limit: u16,
    /// An index into [`Handle::slots`](crate::Handle::slots).
    pub slot: u16,
}

impl Resolved {
    /// Returns a result with no charges yet. Charges will be appended at the given positions.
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
            is_unbillable: false,
            has_skipped: false,
            free_status: None,
        }
    }

    /// Removes everything that was appended to the buffers for this request.
    #[inline]
    pub(in crate::runtime) fn discard(&self, charges: &mut Vec<Charge>, limits: &mut Vec<u16>) {
        charges.truncate(self.charges_at);
        limits.truncate(self.limits_at);
    }

    /// Returns the range of this request's charges in the buffer that
    /// [`Handle::resolve`](crate::Handle::resolve) appended to.
    #[inline]
    pub fn charges(&self) -> Range<usize> {
        self.charges_at..self.charges_at + self.count
    }

    /// Returns the range of this request's limit indexes, one per charge and in the same order.
    #[inline]
    pub fn limits(&self) -> Range<usize> {
        self.limits_at..self.limits_at + self.count
    }
}

/// Why a request could not be resolved. The buffers are left unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResolveError {
    /// The caller omitted a value or sent an invalid one. The request is denied.
    BadAttribute {
        /// The limit that needs the value, as an index into
        /// [`Handle::limits`](crate::Handle::limits). `None` if the router or a rule needs it.
        limit: Option<u16>,
        /// An index into [`Handle::slots`](crate::Handle::slots).
        slot: u16,
        problem: ValueProblem,
    },
    /// The caller sent a cost above [`UNITS_MAX`](tollkeeper_engine::quota::UNITS_MAX).
    CostTooLarge {
        /// An index into [`Handle::limits`](crate::Handle::limits).
        limit: u16,
        found: u64,
    },
    /// More limits apply to the request than the engine can decide atomically. The operator must
    /// fix the policy.
    TooManyLimits { found: usize },
    /// The caller's adjustment names no limit, and more than one limit in a fallback chain may have
    /// been charged.
    UnknownPayer {
        /// A fallback limit of that chain, as an index into
        /// [`Handle::limits`](crate::Handle::limits).
        limit: u16,
    },
    /// The caller's refund targets the totals of a limit that is off.
    LimitOff,
}
