//! A limit that has [totals], and the times at which it has missed units.
//!
//! Times are calendar seconds since the epoch.
//!
//! For example, a monthly limit with 1,000 [customers] has 1,000 totals for May, and one
//! [`Series`]. That has what concerns them all: how long totals are kept, when they are final, and
//! when [strangers] got no total for lack of memory.
//!
//! [totals]: crate::billing::totals::Total
//! [customers]: crate::billing::totals::Customer
//! [strangers]: crate::billing::totals::headroom

use alloc::string::String;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::key::Key;

use super::gap::{Gap, GapCause, GapDirection, Gaps, Span};
use super::window::Window;
use super::{FINAL_AFTER, UNLISTED_KEEP};

/// The most gaps in each list of a limit.
const GAPS_MAX: usize = 1024;

/// The most earlier meters that a limit remembers.
const METERS_MAX: usize = 256;

/// Identifies the keys of one limit. A limit that gets other keys, by another `per` for instance,
/// gets another series.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesId(pub u64);

impl SeriesId {
    /// The hash by which people know the owner of a key.
    pub fn subject_hash(self, key: Key) -> u64 {
        key.short() ^ self.0
    }
}

/// A limit of the policy in force that has `keep`, and so has [totals](super::Total).
#[derive(Clone, Debug)]
pub struct RetainedLimit {
    /// The limit's number in the policy.
    pub limit: LimitId,
    /// The series to which its keys belong.
    pub id: SeriesId,
    /// What is stored about it.
    pub series: Series,
    /// The earliest second at which its running windows opened, if the limit may have been charged
    /// before it had `keep`.
    pub charged_since: Option<u32>,
}

/// The totals of one [`RetainedLimit`] form a series. This is what is stored about it as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Series {
    /// The name of its API.
    pub api: String,
    /// Its name, with that of the window.
    pub limit: String,
    /// What it counts.
    pub meter: String,
    /// For how many seconds a total is kept after its window has ended.
    pub keep: u32,
    /// Since when the policy no longer keeps it.
    pub ended_at: Option<u32>,
    /// What 0.3.0 has in place of gaps. Each stands for all of every window that it touches.
    pub marks: Vec<Span>,
    /// What data format 6 has added.
    pub record: SeriesRecord,
    /// The memory of its customers. It is not stored.
    pub bytes: u64,
}

/// What has happened to a limit's totals. A limit that has the default can be stored in data format
/// 5.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeriesRecord {
    /// The policy's `final_after`, in seconds.
    pub final_after: Option<u32>,
    /// [`Series::closed_through`] when `final_after` last changed. So a longer `final_after` opens
    /// no window again.
    pub was_closed_through: u32,
    /// [`Series::retained_from`] when `keep` last grew. A longer time brings no total back.
    pub was_retained_from: u32,
    /// The meters that the limit has counted before, each with the second at which it was replaced.
    pub earlier_meters: Vec<(u32, String)>,
    /// How many customers were erased.
    pub erasures: u32,
    /// The gaps of all customers.
    pub gaps: Gaps<GAPS_MAX>,
    /// When strangers got no total. Only one who gets a total later in the same window has this
    /// gap.
    pub refused_unknown: Gaps<GAPS_MAX>,
    /// When other customers got no total. Anyone who gets a total later in the same window has this
    /// gap.
    pub refused: Gaps<GAPS_MAX>,
}

impl Series {
    /// Whether the policy has asked for its totals, so that exports list them.
    pub fn is_listed(&self) -> bool {
        self.keep != UNLISTED_KEEP
    }

    /// How many seconds after its end a window is closed.
    pub fn final_after(&self) -> u32 {
        self.record.final_after.unwrap_or(FINAL_AFTER)
    }

    /// The latest end of a window that is closed at `now`. Only the reservations that were made in
    /// such a window can still change its totals.
    pub fn closed_through(&self, now: u32) -> u32 {
        // A repair of the clock may have set the time back.
        let before = Some(self.record.was_closed_through).filter(|before| *before < now);
        now.saturating_sub(self.final_after()).max(before.unwrap_or(0))
    }

    /// Whether the totals of a window are still kept.
    pub fn retains(&self, window: Window, now: u32) -> bool {
        window.ends_at >= self.retained_from(now)
    }

    /// The earliest end of a window whose totals are still kept.
    pub fn retained_from(&self, now: u32) -> u32 {
        let before = Some(self.record.was_retained_from).filter(|before| *before < now);
        now.saturating_sub(self.keep).max(before.unwrap_or(0))
    }

    /// The meter that the limit counted at the end of a window.
    pub fn meter_of(&self, window: Window) -> &str {
        let earlier = self.record.earlier_meters.iter().find(|(until, _)| window.ends_at <= *until);
        earlier.map_or(&self.meter, |(_, meter)| meter)
    }

    /// The gaps that every customer has in a window.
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

    /// The gaps in which a customer may have used units and have got no total.
    pub fn gaps_without_total(&self) -> impl Iterator<Item = Gap> {
        let SeriesRecord { gaps, refused_unknown, refused, .. } = &self.record;
        let marked = self.marks.iter().map(|span| Gap { cause: GapCause::Unknown, span: *span });
        let all = [gaps, refused_unknown, refused].into_iter().flat_map(Gaps::all).copied();
        all.filter(|gap| gap.cause.direction() != GapDirection::TooHigh).chain(marked)
    }

    /// Records what must stay true of the existing totals once the policy replaces this series by
    /// `next`.
    pub(crate) fn record_edit(&mut self, next: &Self, now: u32) {
        if next.keep > self.keep {
            self.record.was_retained_from = self.retained_from(now);
        }
        if next.meter != self.meter {
            let meters = &mut self.record.earlier_meters;
            meters.push((now, self.meter.clone()));
            meters.drain(..meters.len().saturating_sub(METERS_MAX));
        }
    }

    /// Takes over from the same limit of an earlier policy.
    pub(crate) fn inherit_from(&mut self, earlier: Self, now: u32) {
        let was_closed_through = if self.record.final_after == earlier.record.final_after {
            earlier.record.was_closed_through
        } else {
            earlier.closed_through(now)
        };
        let final_after = self.record.final_after;
        self.record = SeriesRecord { final_after, was_closed_through, ..earlier.record };
        self.marks = earlier.marks;
        self.bytes = earlier.bytes;
    }

    /// Removes the gaps that ended before this second.
    pub(crate) fn prune_before(&mut self, second: u32) {
        self.marks.retain(|mark| mark.to >= second);
        self.record.earlier_meters.retain(|(until, _)| *until >= second);
        self.record.gaps.prune_before(second);
        self.record.refused_unknown.prune_before(second);
        self.record.refused.prune_before(second);
    }
}
