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
//! [mark]: crate::memory::flags

use alloc::vec::Vec;

use crate::kinds::SUB_WINDOWS;
use crate::quota::Quota;
use crate::time::{Nanos, Now, Timestamp};

use super::share::Share;

/// The most [write-offs](crate::memory) of one limit. Beyond that, the oldest one is added to the
/// next. Only a cluster without a [`ShareBound`] gets that far.
pub(super) const WRITE_OFFS_MAX: usize = 32;

/// How many shares of one limit may be in use and written off together. A cluster has no bound
/// while one of its members runs an older release. Its write-offs then count for all quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShareBound {
    /// How many voters the cluster has.
    pub voters: usize,
}

impl ShareBound {
    /// For a node that runs alone. It has no shareholders, but may have the write-offs of a
    /// cluster.
    pub const STANDALONE: Self = Self { voters: WRITE_OFFS_MAX / 2 };

    /// The most shares of one limit: two for each voter.
    pub fn shares_max(self) -> usize {
        2 * self.voters.min(Self::STANDALONE.voters)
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
    pub(super) lifetime: Nanos,
    /// See [`Share::is_paid_late`].
    pub(super) is_paid_late: bool,
}

impl WriteOff {
    /// Adds a write-off to those of its limit.
    pub(super) fn add(write_offs: &mut Vec<Self>, share: Share, at: Now) {
        let Share { units, lifetime, is_paid_late, .. } = share;
        // It must end at least one nanosecond after the previous write-off.
        let nanos_min = write_offs.last().map_or(0, |last| last.ends_at().since(at.time).get() + 1);
        write_offs.retain(|write_off| write_off.units > 0);
        write_offs.push(Self {
            units,
            at,
            lifetime: lifetime.max(Nanos::new(nanos_min)),
            is_paid_late,
        });

        if write_offs.len() > WRITE_OFFS_MAX {
            let oldest = write_offs.remove(0);
            write_offs[0].units = write_offs[0].units.saturating_add(oldest.units);
        }
        debug_assert!(write_offs.len() <= WRITE_OFFS_MAX, "a limit has too many write-offs");
    }

    pub(super) fn ends_at(&self) -> Timestamp {
        self.at.time.after(self.lifetime)
    }

    /// Until when it keeps a node from getting a share. A bucket that pays at the last moment lacks
    /// the units for as long again.
    pub(super) fn blocks_share_until(&self) -> Timestamp {
        self.ends_at().after(if self.is_paid_late { self.lifetime } else { Nanos::ZERO })
    }

    /// Whether a counter that has not paid must still count the units at `now`.
    pub(super) fn applies_to(&self, quota: &Quota, now: Now) -> bool {
        match quota {
            Quota::Sliding(sliding) => {
                sliding.sub_window(now.time) < sliding.sub_window(self.at.time) + SUB_WINDOWS as u64
            }
            Quota::Fixed(fixed) => {
                let window = |at: Now| at.aligned().as_nanos() / fixed.window().get();
                window(now) <= window(self.at)
            }
            Quota::Calendar(calendar) => calendar.opened_at(now) <= self.at.calendar(),
            _ => now.time < self.ends_at(),
        }
    }

    /// Moves it to the present, if the wall clock was set back to before it.
    pub(super) fn clamp_to_now(&mut self, now: Now) {
        if self.at.calendar() > now.calendar() || self.at.aligned() > now.aligned() {
            self.at = Now { time: self.at.time, ..now };
        }
    }

    /// Whether it counts for no quota any more. Call [`Self::clamp_to_now`] first.
    pub(super) fn has_ended(&self, now: Now) -> bool {
        now.time >= self.blocks_share_until()
            && now.calendar() - self.at.calendar() >= self.lifetime
    }
}
