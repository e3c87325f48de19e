//! Write-offs: every counter of a limit counts one [share] as spent, even one that does not exist
//! yet.
//!
//! If a [shareholder] is lost before its [flush], nobody knows which counters it has used. For
//! example, a node with a share of 100 in a limit of 1,600 a minute crashes. Every key then has
//! only 1,500 units in that minute.
//!
//! A window withholds the units for as long as a charge at that time would count. A bucket must
//! really be charged: if it got the units back after some time, it would admit more than its rate.
//! So each bucket pays at its next use, and gets a [mark] that keeps it from paying twice.
//!
//! [shareholder]: crate::memory::Shareholder
//! [share]: crate::memory::Share
//! [flush]: crate::memory
//! [mark]: crate::memory::marks

use alloc::vec::Vec;

use crate::kinds::SUB_WINDOWS;
use crate::quota::Quota;
use crate::time::{Nanos, Now, Timestamp};

use super::share::Share;

/// The most [write-offs](crate::memory) of one limit. Beyond that, the oldest one is added to the
/// next. Only a cluster without a [`Bound`] gets that far.
pub(super) const WRITE_OFFS_MAX: usize = 32;

/// How many shares of one limit may be in use and written off together. A cluster has no bound
/// while one of its members runs an older release. Its write-offs then count for all quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bound {
    /// How many voters the cluster has.
    pub voters: usize,
}

impl Bound {
    /// For a node that runs alone. It has no shareholders, but may have the write-offs of a
    /// cluster.
    pub const WIDEST: Self = Self { voters: WRITE_OFFS_MAX / 2 };

    /// The most shares of one limit: two for each voter.
    pub fn shares_max(self) -> usize {
        2 * self.voters.min(Self::WIDEST.voters)
    }
}

/// The share of one limit that a lost shareholder may have spent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriteOff {
    /// The units that count as spent, or zero once the write-off is forgiven. A forgiven write-off
    /// stays, so that the next one ends after all marks for this one.
    pub(super) units: u64,
    /// When they count as spent.
    pub(super) at: Now,
    /// For how long they count at most. Each write-off of a limit ends after the one before it.
    pub(super) lasts: Nanos,
    /// See [`Share::is_paid_late`].
    pub(super) is_paid_late: bool,
}

impl WriteOff {
    /// Adds a write-off to those of its limit.
    pub(super) fn add(write_offs: &mut Vec<Self>, share: Share, at: Now) {
        let Share { units, lasts, is_paid_late, .. } = share;
        // It must end at least one nanosecond after the previous write-off.
        let nanos_min = write_offs.last().map_or(0, |last| last.end().since(at.time).get() + 1);
        write_offs.retain(|write_off| write_off.units > 0);
        write_offs.push(Self { units, at, lasts: lasts.max(Nanos::new(nanos_min)), is_paid_late });

        if write_offs.len() > WRITE_OFFS_MAX {
            let oldest = write_offs.remove(0);
            write_offs[0].units = write_offs[0].units.saturating_add(oldest.units);
        }
        debug_assert!(write_offs.len() <= WRITE_OFFS_MAX, "a limit has too many write-offs");
    }

    pub(super) fn end(&self) -> Timestamp {
        self.at.time.after(self.lasts)
    }

    /// Until when it keeps a node from getting a share. A bucket that pays at the last moment lacks
    /// the units for as long again.
    pub(super) fn weighs_until(&self) -> Timestamp {
        self.end().after(if self.is_paid_late { self.lasts } else { Nanos::ZERO })
    }

    /// Whether a counter that has not paid must still count the units at `now`.
    pub(super) fn counts(&self, quota: &Quota, now: Now) -> bool {
        match quota {
            Quota::Sliding(sliding) => {
                sliding.sub_window(now.time) < sliding.sub_window(self.at.time) + SUB_WINDOWS as u64
            }
            Quota::Fixed(fixed) => {
                let window = |at: Now| at.aligned().as_nanos() / fixed.window().get();
                window(now) <= window(self.at)
            }
            Quota::Calendar(calendar) => calendar.opening(now) <= self.at.calendar(),
            _ => now.time < self.end(),
        }
    }

    /// Moves it to the present, if the wall clock was set back to before it.
    pub(super) fn follow_clock_back(&mut self, now: Now) {
        if self.at.calendar() > now.calendar() || self.at.aligned() > now.aligned() {
            self.at = Now { time: self.at.time, ..now };
        }
    }

    /// Whether it counts for no quota any more. Call [`Self::follow_clock_back`] first.
    pub(super) fn has_ended(&self, now: Now) -> bool {
        now.time >= self.weighs_until() && now.calendar() - self.at.calendar() >= self.lasts
    }
}
