//! The state that all totals of one limit share: names, retention, finality and gaps.

use alloc::string::String;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::key::Key;

use super::gap::{Gap, GapCause, GapDirection, Gaps, Span};
use super::grace_period::GracePeriods;
use super::window::Window;
use super::{FINAL_AFTER, UNLISTED_KEEP};

/// The length of a list of gaps above which gaps are merged.
const GAPS_MAX: usize = 1024;

/// The maximum number of earlier meters that a series remembers.
const METERS_MAX: usize = 256;

/// The id of a series. It survives policy edits, except those that change the limit's keys, such as
/// a different `per`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesId(pub u64);

impl SeriesId {
    /// Returns the hash that identifies a customer of this series in exports and webhook events.
    pub fn subject_hash(self, key: Key) -> u64 {
        key.short() ^ self.0
    }
}

/// A limit in the current policy whose totals are retained.
#[derive(Clone, Debug)]
pub struct RetainedLimit {
    pub limit: LimitId,
    pub id: SeriesId,
    pub series: Series,
    /// When the earliest of the limit's current windows opened, if the limit may have been charged
    /// before it had `keep`.
    pub charged_since: Option<u32>,
}

/// The usage history of one limit, apart from its customers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Series {
    pub api: String,
    /// The limit's name, including the name of its window.
    pub limit: String,
    pub meter: String,
    /// The retention period in seconds, counted from the end of a window.
    pub keep: u32,
    /// The longer retention periods that still apply.
    pub grace_periods: GracePeriods,
    /// When the policy stopped retaining this series, for example because the limit was removed or
    /// got another `per`. `None` while the policy retains it.
    pub ended_at: Option<u32>,
    /// Gaps recorded in format 5, sorted and disjoint. Each covers the whole of every window that
    /// it overlaps.
    pub marks: Vec<Span>,
    pub record: SeriesExtensions,
    /// The memory accounted to the series' customers. Recomputed on restore.
    pub bytes: u64,
}

/// The fields of a [`Series`] that were added in format 6. Format 5 can store a series only if
/// these have their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeriesExtensions {
    /// In seconds. `None` means [`FINAL_AFTER`].
    pub final_after: Option<u32>,
    /// The value of [`Series::closed_through`] when `final_after` last changed, so that a longer
    /// delay reopens no window.
    pub was_closed_through: u32,
    /// The value of [`Series::retained_from`] when `keep` was last increased, so that expired
    /// totals do not reappear.
    pub was_retained_from: u32,
    /// Each earlier meter with the time it was replaced, oldest first.
    pub earlier_meters: Vec<(u32, String)>,
    /// The number of customers erased so far.
    pub erasures: u32,
    /// Gaps that affect all customers.
    pub gaps: Gaps<GAPS_MAX>,
    /// When totals were refused to unknown customers. An unknown customer that gets a total later
    /// in the same window inherits these gaps.
    pub refused_unknown: Gaps<GAPS_MAX>,
    /// When totals were refused to other customers. Any customer that gets a total later in the
    /// same window inherits these gaps.
    pub refused: Gaps<GAPS_MAX>,
}

impl Series {
    /// Returns whether the totals are exported. See [`UNLISTED_KEEP`].
    pub fn is_listed(&self) -> bool {
        self.keep != UNLISTED_KEEP
    }

    pub fn final_after(&self) -> u32 {
        self.record.final_after.unwrap_or(FINAL_AFTER)
    }

    /// Returns the end time up to which windows are closed at `now`. Only reservations made in a
    /// closed window can still change its totals.
    pub fn closed_through(&self, now: u32) -> u32 {
        // A clock repair may have moved time backwards.
        let before = Some(self.record.was_closed_through).filter(|before| *before < now);
        now.saturating_sub(self.final_after()).max(before.unwrap_or(0))
    }

    pub fn retains(&self, window: Window, now: u32) -> bool {
        window.ends_at >= self.retained_from(now)
    }

    /// Returns the earliest window end that is still retained.
    pub fn retained_from(&self, now: u32) -> u32 {
        self.retained_from_with(self.keep_at(now), now)
    }

    /// Returns the retention period that applies at `now`.
    pub(crate) fn keep_at(&self, now: u32) -> u32 {
        self.keep.max(self.grace_periods.keep_at(now))
    }

    fn retained_from_with(&self, keep: u32, now: u32) -> u32 {
        let before = Some(self.record.was_retained_from).filter(|before| *before < now);
        now.saturating_sub(keep).max(before.unwrap_or(0))
    }

    /// Returns the meter that the limit counted at the end of `window`.
    pub fn meter_of(&self, window: Window) -> &str {
        let earlier = self.record.earlier_meters.iter().find(|(until, _)| window.ends_at <= *until);
        earlier.map_or(&self.meter, |(_, meter)| meter)
    }

    /// Returns the gaps that affect every total in `window`.
    pub fn gaps(&self, window: Window) -> impl Iterator<Item = Gap> {
        let is_marked = self.marks.iter().any(|mark| mark.intersect(window).is_some());
        let marked =
            is_marked.then_some(Gap { cause: GapCause::Unknown, span: Span::from_window(window) });

        let ended = self.ended_at.and_then(|from| Span { from, to: u32::MAX }.intersect(window));
        let ended = ended.map(|span| Gap { cause: GapCause::NotKept, span });

        let changed = self.record.earlier_meters.iter().rfind(|(until, _)| window.contains(*until));
        let mixed = changed.map(|&(to, _)| Gap {
            cause: GapCause::OtherMeter,
            span: Span { from: window.opens_at, to },
        });

        let all = self.record.gaps.within(window).chain(marked).chain(ended).chain(mixed);
        all.map(move |gap| match gap.cause {
            GapCause::NotKept if gap.span.from > window.opens_at => {
                Gap { cause: GapCause::NoLongerKept, ..gap }
            }
            _ => gap,
        })
    }

    /// Returns the gaps during which a customer may have been served without getting a total.
    pub fn gaps_without_total(&self) -> impl Iterator<Item = Gap> {
        let SeriesExtensions { gaps, refused_unknown, refused, .. } = &self.record;
        let marked = self.marks.iter().map(|span| Gap { cause: GapCause::Unknown, span: *span });
        let all = [gaps, refused_unknown, refused].into_iter().flat_map(Gaps::all).copied();
        all.filter(|gap| gap.cause.direction() != GapDirection::TooHigh).chain(marked)
    }

    /// Records what must be remembered when a policy edit replaces this series with `next`.
    ///
    /// A grace period has deleted nothing unless it had ended by `last_applied_second`, so a node
    /// that was stopped at the deadline can still start with the longer `keep`.
    pub(crate) fn record_edit(&mut self, next: &Self, now: u32, last_applied_second: u32) {
        if next.keep > self.keep {
            let keep = self.keep_at(last_applied_second);
            self.record.was_retained_from = self.retained_from_with(keep, now);
        }
        if next.meter != self.meter {
            let meters = &mut self.record.earlier_meters;
            meters.push((now, self.meter.clone()));
            meters.drain(..meters.len().saturating_sub(METERS_MAX));
        }
    }

    /// Takes over the history of `earlier`, the same series under the previous policy.
    pub(crate) fn inherit_from(&mut self, earlier: Self, now: u32) {
        let was_closed_through = if self.record.final_after == earlier.record.final_after {
            earlier.record.was_closed_through
        } else {
            earlier.closed_through(now)
        };
        let final_after = self.record.final_after;
        self.record = SeriesExtensions { final_after, was_closed_through, ..earlier.record };
        self.grace_periods = earlier.grace_periods;
        self.marks = earlier.marks;
        self.bytes = earlier.bytes;
    }

    pub(crate) fn prune_before(&mut self, second: u32) {
        self.marks.retain(|mark| mark.to >= second);
        self.record.earlier_meters.retain(|(until, _)| *until >= second);
        self.record.gaps.prune_before(second);
        self.record.refused_unknown.prune_before(second);
        self.record.refused.prune_before(second);
    }
}
