//! A total without a gap equals what its caller was told. One with gaps differs by at most the
//! units that were sent during them. The model knows nothing of the log.

use tollkeeper_engine::billing::totals::{Direction, Gap, Span, Window, seconds_of};
use tollkeeper_engine::time::{Nanos, UtcTime};

use crate::buyers::User;
use crate::invariants::totals::WrongTotal;

/// What a caller has heard of a request in the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Told {
    Yes,
    No,
    /// Its node has died, and it did not ask again.
    Nothing,
}

/// One request with all its tries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) path: &'static str,
    pub(crate) user: User,
    /// Negative for a refund.
    pub(crate) units: i64,
    /// The time that a refund names.
    pub(crate) charged_at: Option<UtcTime>,
    pub(crate) sent_at: UtcTime,
    pub(crate) answered_at: UtcTime,
    pub(crate) told: Told,
    /// Whether its last try was denied after an allow. No node can know which of the two the caller
    /// has heard.
    pub(crate) is_contradicted: bool,
}

/// The totals of one user and path in some days.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) window: Window,
    pub(crate) units: i64,
    pub(crate) gaps: Vec<Gap>,
}

impl Entry {
    /// When it may count, if the cluster's clock differs from the caller's by up to `skew`.
    fn span(&self, skew: Nanos) -> Span {
        let earliest = UtcTime::from_nanos(self.sent_at.as_nanos() - skew.get());
        let asked =
            Span { from: seconds_of(earliest), to: seconds_of(self.answered_at.after(skew)) };
        match (self.charged_at, self.told) {
            (Some(charged_at), _) => Span::at(seconds_of(charged_at)),
            // A leader may get it long after the node has died.
            (None, Told::Nothing) => Span { to: u32::MAX, ..asked },
            (None, _) => asked,
        }
    }
}

impl Row {
    /// Compares it with the entries of its user and path.
    pub(crate) fn check(&self, entries: &[Entry], skew: Nanos) -> Result<(), WrongTotal> {
        let mut least = 0;
        let mut most = 0;
        for entry in entries {
            let span = entry.span(skew);
            let is_excused_unless = |direction| {
                self.gaps.iter().filter(|gap| gap.cause.direction() != direction).any(|gap| {
                    gap.span.from <= span.to.saturating_add(1)
                        && span.from <= gap.span.to.saturating_add(1)
                })
            };
            let may_count = entry.told != Told::No && span.within(self.window).is_some();
            let must_count = entry.told == Told::Yes && Span::of(self.window).covers(span);
            let is_open = may_count && !must_count;
            let exact = if must_count { entry.units } else { 0 };

            let may_be_less = is_open || is_excused_unless(Direction::TooHigh);
            let may_be_more = is_open || is_excused_unless(Direction::TooLow);
            least += if may_be_less { entry.units.min(0) } else { exact };
            most += if may_be_more { entry.units.max(0) } else { exact };
        }
        match (least..=most).contains(&self.units) {
            true => Ok(()),
            false => Err(WrongTotal(format!(
                "the caller was told of {least} to {most} units, but has {self:?}"
            ))),
        }
    }
}
