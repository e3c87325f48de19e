//! Invariant: a total without gaps equals the callers' own ledger.
//!
//! A total with gaps may differ by at most the units that were sent during the gaps. This check
//! never looks at the log.

use tollkeeper_engine::billing::totals::{Gap, GapDirection, Span, Window, to_epoch_secs};
use tollkeeper_engine::time::{Nanos, UtcTime};

use crate::invariants::totals::TotalsViolation;
use crate::ledger_clients::User;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FinalResponse {
    Allowed,
    Denied,
    /// The node crashed, and the caller did not retry.
    Unknown,
}

/// A request in the callers' ledger, with all of its attempts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LedgerEntry {
    pub(crate) path: &'static str,
    pub(crate) user: User,
    /// Negative for a refund.
    pub(crate) units: i64,
    /// For a refund, the time of the original charge.
    pub(crate) charged_at: Option<UtcTime>,
    pub(crate) sent_at: UtcTime,
    pub(crate) replied_at: UtcTime,
    pub(crate) response: FinalResponse,
    /// Whether the last attempt was denied after an earlier allow. No node can know which response
    /// the caller received.
    pub(crate) is_contradicted: bool,
}

/// A customer's total for one window, as the cluster reports it.
#[derive(Debug)]
pub(crate) struct TotalsRow {
    pub(crate) window: Window,
    pub(crate) units: i64,
    pub(crate) gaps: Vec<Gap>,
}

impl LedgerEntry {
    /// Returns the seconds in which the cluster may have counted the request, given a clock error
    /// of `skew`.
    fn span(&self, skew: Nanos) -> Span {
        let earliest = UtcTime::from_nanos(self.sent_at.as_nanos() - skew.get());
        let request_span =
            Span { from: to_epoch_secs(earliest), to: to_epoch_secs(self.replied_at.after(skew)) };
        match (self.charged_at, self.response) {
            (Some(charged_at), _) => Span::at(to_epoch_secs(charged_at)),
            // The request may reach a leader long after its node has crashed.
            (None, FinalResponse::Unknown) => Span { to: u32::MAX, ..request_span },
            (None, _) => request_span,
        }
    }
}

impl TotalsRow {
    /// Checks that the total lies within the range that `entries` and the reported gaps allow.
    pub(crate) fn check(
        &self,
        entries: &[LedgerEntry],
        skew: Nanos,
    ) -> Result<(), TotalsViolation> {
        let mut min_units = 0;
        let mut max_units = 0;
        for entry in entries {
            let span = entry.span(skew);
            let is_excused_unless = |direction| {
                self.gaps.iter().filter(|gap| gap.cause.direction() != direction).any(|gap| {
                    gap.span.from <= span.to.saturating_add(1)
                        && span.from <= gap.span.to.saturating_add(1)
                })
            };
            let may_count =
                entry.response != FinalResponse::Denied && span.intersect(self.window).is_some();
            let must_count = entry.response == FinalResponse::Allowed
                && Span::from_window(self.window).covers(span);
            let is_open = may_count && !must_count;
            let exact = if must_count { entry.units } else { 0 };

            let may_be_less = is_open || is_excused_unless(GapDirection::TooHigh);
            let may_be_more = is_open || is_excused_unless(GapDirection::TooLow);
            min_units += if may_be_less { entry.units.min(0) } else { exact };
            max_units += if may_be_more { entry.units.max(0) } else { exact };
        }
        match (min_units..=max_units).contains(&self.units) {
            true => Ok(()),
            false => Err(TotalsViolation(format!(
                "the caller was told of {min_units} to {max_units} units, but has {self:?}"
            ))),
        }
    }
}
