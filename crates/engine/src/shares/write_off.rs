//! Write-offs: the shares of lost share holders, which count as spent.
//!
//! If a share holder is lost before it flushes, there is no record of which counters it used. Every
//! counter of the limit, even one that does not exist yet, must therefore count one whole share as
//! spent. For example, if a node with a share of 100 in a limit of 1,600 per minute crashes, every
//! key has only 1,500 units in that minute.
//!
//! A window withholds the units for as long as a charge made at the same time would count. A bucket
//! must actually be charged, because releasing withheld units later would exceed its rate. Each
//! bucket therefore pays on its next use, and gets a counter flag that prevents a second payment.

use alloc::vec::Vec;

use crate::kinds::SUB_WINDOWS;
use crate::quota::Quota;
use crate::time::{Nanos, Now, Timestamp};

use super::share::Share;

/// The maximum number of write-offs per limit. Beyond it, the two oldest are merged. Only a cluster
/// without a [`ShareBound`] can exceed it.
pub(super) const WRITE_OFFS_MAX: usize = 32;

/// A cap on the number of shares of one limit that are held or written off: two per voter.
///
/// A cluster has no bound before apply version 7. Write-offs then count against all quotas,
/// however small.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShareBound {
    pub voters: usize,
}

impl ShareBound {
    /// The bound for a standalone node, which has no share holders but may have inherited
    /// write-offs from a cluster.
    pub const STANDALONE: Self = Self { voters: WRITE_OFFS_MAX / 2 };

    pub fn shares_max(self) -> usize {
        2 * self.voters.min(Self::STANDALONE.voters)
    }
}

/// One written-off share of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriteOff {
    /// The units that count as spent, or 0 if the write-off was forgiven. A forgiven write-off is
    /// retained so that the next write-off ends after all counter flags for this one.
    pub(super) units: u64,
    pub(super) at: Now,
    /// The longest that the units count, measured from `at`.
    pub(super) lifetime: Nanos,
    /// See [`Share::is_paid_late`].
    pub(super) is_paid_late: bool,
}

impl WriteOff {
    /// Appends a write-off of `share` that ends after all earlier write-offs.
    pub(super) fn add(write_offs: &mut Vec<Self>, share: Share, at: Now) {
        let Share { units, lifetime, is_paid_late, .. } = share;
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

    /// Returns the time until which this write-off counts towards the [`ShareBound`]. A bucket that
    /// pays at the last moment is short of the units for a second lifetime.
    pub(super) fn blocks_share_until(&self) -> Timestamp {
        self.ends_at().after(if self.is_paid_late { self.lifetime } else { Nanos::ZERO })
    }

    /// Returns whether a counter that has not paid this write-off must still count its units at
    /// `now`.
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

    /// Moves the write-off into the current windows if wall time has been set back.
    pub(super) fn clamp_to_now(&mut self, now: Now) {
        if self.at.calendar() > now.calendar() || self.at.aligned() > now.aligned() {
            self.at = Now { time: self.at.time, ..now };
        }
    }

    /// Returns whether the write-off no longer counts against any quota. Call
    /// [`Self::clamp_to_now`] first.
    pub(super) fn has_ended(&self, now: Now) -> bool {
        now.time >= self.blocks_share_until()
            && now.calendar() - self.at.calendar() >= self.lifetime
    }
}
