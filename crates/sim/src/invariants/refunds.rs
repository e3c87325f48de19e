//! Invariant: a refund that races with a node's correction changes no bill without a gap.
//!
//! Unless a gap applies, a customer's totals add up to what the customer was told, no total is
//! negative, and the fallback links bill no more than the responses said. This check never looks at
//! the log.

use tollkeeper_engine::time::UtcTime;

use crate::invariants::totals::TotalsViolation;

/// Units for the plan, the middle link and the overage.
pub(crate) type ByLink = [u64; 3];

/// What one customer was told.
#[derive(Debug)]
pub(crate) struct RefundLedger {
    pub(crate) started_at: UtcTime,
    pub(crate) ended_at: UtcTime,
    /// The units of the allowed calls, minus the refund.
    units: i64,
    /// What each link paid for the calls that are not refunded in full.
    paid: ByLink,
    /// What each link paid for the call that is refunded in full.
    paid_for_refunded: ByLink,
    /// What the refund took off each link.
    refunded: ByLink,
    pub(crate) has_denial: bool,
    /// Whether a node crashed before it responded to a call.
    pub(crate) is_unknown: bool,
}

impl RefundLedger {
    pub(crate) fn new(now: UtcTime) -> Self {
        Self {
            started_at: now,
            ended_at: now,
            units: 0,
            paid: [0; 3],
            paid_for_refunded: [0; 3],
            refunded: [0; 3],
            has_denial: false,
            is_unknown: false,
        }
    }

    pub(crate) fn record_call(&mut self, parts: ByLink) {
        self.units += parts.iter().sum::<u64>().cast_signed();
        for (paid, part) in self.paid.iter_mut().zip(parts) {
            *paid += part;
        }
    }

    pub(crate) fn record_call_to_refund(&mut self, parts: ByLink) {
        self.units += parts.iter().sum::<u64>().cast_signed();
        self.paid_for_refunded = parts;
    }

    pub(crate) fn record_refund(&mut self, units: u64, parts: ByLink) {
        self.units -= units.cast_signed();
        self.refunded = parts;
    }

    /// Returns whether the refund took units off a link that only the denied call had paid.
    pub(crate) fn has_overtaken_correction(&self) -> bool {
        self.has_denial && [1, 2].into_iter().any(|rank| self.refunded[rank] > self.paid[rank])
    }

    /// Returns whether the refund missed overage that its call had paid.
    pub(crate) fn has_overtaken_late_charge(&self) -> bool {
        self.refunded[2] < self.paid_for_refunded[2]
    }

    /// Checks the totals of the three links, which must have no gap.
    pub(crate) fn check(&self, totals: [i64; 3]) -> Result<(), TotalsViolation> {
        let [_, middle, overage] = totals;
        let [_, paid_middle, paid_overage] = self.paid.map(u64::cast_signed);
        let reason = if totals.iter().sum::<i64>() != self.units {
            "the totals differ from what the customer was told"
        } else if totals.iter().any(|units| *units < 0) {
            "a total is negative"
        } else if overage > paid_overage || middle + overage > paid_middle + paid_overage {
            "a fallback link bills a call that was denied or refunded"
        } else {
            return Ok(());
        };
        Err(TotalsViolation(format!("{reason}: {totals:?}, {self:?}")))
    }
}
