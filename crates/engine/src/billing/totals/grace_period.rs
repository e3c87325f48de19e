//! Delays the effect of a shorter `keep`, so that a typo in a policy deletes no totals.
//!
//! The longest `keep` of the last seven days applies. Suppose that `keep` goes from 400 days to 40
//! on the 1st, and to 10 on the 5th. Totals are then retained for 400 days until the 8th, for 40
//! days until the 12th, and for 10 days afterwards.

use alloc::vec::Vec;

/// How long a `keep` continues to apply after a shorter one has replaced it.
pub const GRACE_PERIOD_SECS: u32 = 7 * 86_400;

/// The maximum number of grace periods in a series. A further one extends the last.
const GRACE_PERIODS_MAX: usize = 32;

/// A replaced `keep` that still applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GracePeriod {
    pub keep: u32,
    /// The first second at which `keep` no longer applies.
    pub ends_at: u32,
}

/// The grace periods of one series. Each has a shorter `keep` and a later end than the one before.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct GracePeriods(Vec<GracePeriod>);

impl GracePeriods {
    pub fn all(&self) -> &[GracePeriod] {
        &self.0
    }

    /// Returns the longest replaced `keep` that applies at `now`, or 0 if there is none.
    pub(crate) fn keep_at(&self, now: u32) -> u32 {
        self.0.iter().find(|period| now < period.ends_at).map_or(0, |period| period.keep)
    }

    /// Records that the retention period `new` replaces `old` at `now`.
    pub(crate) fn record_change(&mut self, old: u32, new: u32, now: u32) {
        self.prune(now);
        self.0.retain(|period| period.keep > new);
        if new < old {
            self.push(GracePeriod { keep: old, ends_at: now.saturating_add(GRACE_PERIOD_SECS) });
        }
    }

    /// Appends a period whose `keep` is shorter than all others.
    pub(crate) fn push(&mut self, period: GracePeriod) {
        let is_full = self.0.len() >= GRACE_PERIODS_MAX;
        match self.0.last_mut() {
            Some(last) if is_full || last.ends_at >= period.ends_at => {
                last.ends_at = last.ends_at.max(period.ends_at);
            }
            _ => self.0.push(period),
        }
    }

    /// Drops the periods that have ended.
    pub(crate) fn prune(&mut self, now: u32) {
        self.0.retain(|period| now < period.ends_at);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DAY: u32 = 86_400;

    proptest! {
        #[test]
        fn the_longest_keep_of_the_last_seven_days_applies(
            changes in prop::collection::vec((1..9_u32, 0..5_u32), 0..20),
        ) {
            let mut periods = GracePeriods::default();
            let (mut keep, mut now) = (5, 0);
            // Each replaced `keep`, with the time of its replacement.
            let mut replaced = Vec::new();
            for (next, days) in changes {
                now += days * DAY;
                periods.record_change(keep, next, now);
                replaced.push((keep, now));
                keep = next;
                for later in (1..=8).flat_map(|days| [now + days * DAY - 1, now + days * DAY]) {
                    let recent = replaced.iter().filter(|(_, at)| later < at + 7 * DAY);
                    let longest = recent.map(|(keep, _)| *keep).fold(keep, u32::max);
                    prop_assert_eq!(periods.keep_at(later).max(keep), longest);
                }
            }
        }
    }

    #[test]
    fn too_many_changes_only_prolong_the_retention() {
        let mut periods = GracePeriods::default();
        for second in 0..100 {
            periods.record_change(500 - second, 499 - second, second);
        }
        assert_eq!(periods.all().len(), GRACE_PERIODS_MAX);
        for second in 0..100 {
            assert!(periods.keep_at(GRACE_PERIOD_SECS + second - 1) >= 500 - second);
        }
        assert_eq!(periods.keep_at(GRACE_PERIOD_SECS + 99), 0);
    }
}
