//! A limit that has totals, and the times at which it has missed units.

use alloc::string::String;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::key::Key;

use super::FINAL_AFTER;
use super::window::Window;

/// Gaps begin and end at multiples of so many seconds, as the windows of all zones do.
const GAP_STEP: u32 = 900;

/// The most gaps of a limit. Beyond that the two oldest become one.
pub(super) const GAPS_MAX: usize = 4096;

/// Identifies the keys of one limit. A limit that gets other keys, by another `per` for instance, gets
/// another series.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesId(pub u64);

impl SeriesId {
    /// The hash by which people know the owner of a key.
    pub fn subject_hash(self, key: Key) -> u64 {
        key.short() ^ self.0
    }
}

/// A span of time in which units may have been used that no total has. Both seconds belong to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// Its first second.
    pub from: u32,
    /// Its last second.
    pub to: u32,
}

impl Gap {
    /// A gap of one second.
    pub const fn at(second: u32) -> Self {
        Self { from: second, to: second }
    }

    /// The shortest gap that has both.
    pub fn joined(self, other: Self) -> Self {
        Self { from: self.from.min(other.from), to: self.to.max(other.to) }
    }
}

/// A limit of the policy in force that has `keep`.
#[derive(Clone, Debug)]
pub struct KeptLimit {
    /// Its number.
    pub limit: LimitId,
    /// Its keys.
    pub id: SeriesId,
    /// What is stored about it.
    pub series: Series,
    /// Whether it may have been charged before it had `keep`.
    pub was_charged: bool,
}

/// What is stored about a limit that has totals.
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
    /// Ascending, and apart from each other.
    pub gaps: Vec<Gap>,
}

impl Series {
    /// Whether the totals of a window have all units, as far as is known.
    pub fn is_complete(&self, window: Window) -> bool {
        let next = self.gaps.partition_point(|gap| gap.to < window.opens_at);
        self.gaps.get(next).is_none_or(|gap| gap.from >= window.ends_at)
            && self.ended_at.is_none_or(|ended_at| ended_at >= window.ends_at)
    }

    /// Whether the totals of a window are still kept.
    pub fn keeps(&self, window: Window, now: u32) -> bool {
        window.ends_at >= now.saturating_sub(self.keep)
    }

    /// Notes a gap that was found at `now`. It moves out of the windows that are final by then.
    pub(crate) fn note_gap(&mut self, gap: Gap, now: u32) {
        let from = gap.from.max(now.saturating_sub(FINAL_AFTER));
        self.insert_gap(Gap { from, to: gap.to.max(from) });
    }

    pub(crate) fn insert_gap(&mut self, Gap { from, to }: Gap) {
        let last = (to - to % GAP_STEP).saturating_add(GAP_STEP - 1);
        let mut gap = Gap { from: from - from % GAP_STEP, to: last };
        let first = self.gaps.partition_point(|known| known.to.saturating_add(1) < gap.from);
        let end = self.gaps.partition_point(|known| known.from.saturating_sub(1) <= gap.to);
        gap = self.gaps.drain(first..end.max(first)).fold(gap, Gap::joined);
        self.gaps.insert(first, gap);
        if self.gaps.len() > GAPS_MAX {
            let oldest = self.gaps.remove(0);
            self.gaps[0].from = oldest.from;
        }
    }
}
