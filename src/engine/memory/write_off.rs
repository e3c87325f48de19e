//! Write-offs: every counter of a limit counts one share as spent, even one that does not exist yet.
//!
//! A window *holds the units back* for as long as a charge at that time would count. A bucket must
//! really be charged: if it got the units back after some time, it would admit more than its rate.
//! So each bucket *pays* at its next use, and gets a mark.

use alloc::vec::Vec;

use crate::kinds::SUB_WINDOWS;
use crate::quota::Quota;
use crate::time::{Nanos, Now, Timestamp};

use super::share::Share;

/// The most write-offs of one limit. Beyond that, the oldest one is added to the next.
pub(super) const WRITE_OFFS_MAX: usize = 32;

/// The share of one limit that a lost holder may have spent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriteOff {
    pub(super) units: u64,
    /// When they count as spent.
    pub(super) at: Now,
    /// For how long they count at most. Each write-off of a limit ends after the one before it.
    pub(super) lasts: Nanos,
}

impl WriteOff {
    /// Adds a write-off to those of its limit.
    pub(super) fn add(all: &mut Vec<Self>, Share { units, lasts, .. }: Share, at: Now) {
        let after_last = all.last().map_or(0, |last| last.end().since(at.time).get() + 1);
        all.push(Self { units, at, lasts: lasts.max(Nanos::new(after_last)) });
        if all.len() > WRITE_OFFS_MAX {
            let oldest = all.remove(0);
            all[0].units = all[0].units.saturating_add(oldest.units);
        }
    }

    pub(super) fn end(&self) -> Timestamp {
        self.at.time.after(self.lasts)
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

    /// Whether it counts for no quota any more. If the clock was set back, it moves to the present.
    pub(super) fn has_ended(&mut self, now: Now) -> bool {
        if self.at.calendar() > now.calendar() || self.at.aligned() > now.aligned() {
            self.at = Now { time: self.at.time, ..now };
        }
        now.time >= self.end() && now.calendar() - self.at.calendar() >= self.lasts
    }
}
