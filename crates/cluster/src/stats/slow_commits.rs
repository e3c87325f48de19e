//! Tells a log that stays slow from one that has stalled once. Pure.
//!
//! A second is *slow* if a [proposal] has waited for `slow_wait` or longer in it.
//!
//! [proposal]: crate::Proposals

use std::time::Duration;

use crate::timing::Timing;

/// No shorter wait is slow. Gateways mostly give up after 250 ms.
const SLOW_MIN: Duration = Duration::from_millis(200);

/// Of the last eight seconds with proposals, this many slow ones raise the alarm.
const RAISE_AT: u32 = 5;

/// The alarm ends when only this many of those seconds are slow.
const CLEAR_AT: u32 = 2;

/// The alarm also ends after this many seconds without a slow proposal.
const QUIET_SECONDS_MAX: u32 = 60;

/// From this wait on, a proposal is slow. An operator who raises the election timeout expects
/// longer waits. `by_distance` is the longest wait that the distance between the nodes explains.
pub(crate) fn slow_threshold(timing: Timing, by_distance: Duration) -> Duration {
    SLOW_MIN.max(timing.election / 3).max(by_distance)
}

/// What one second has shown about the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It counts towards the alarm.
    Slow,
    /// It counts against the alarm.
    Normal,
    /// It proves nothing, for example because there was no proposal.
    Unknown,
}

/// The state of the alarm `slow_commits`.
#[derive(Debug, Default)]
pub(crate) struct SlowCommits {
    /// A bit for each of the last seconds with proposals, set if one of them was slow.
    seconds: u8,
    quiet_seconds: u32,
    is_raised: bool,
}

impl SlowCommits {
    /// Notes the longest wait of a second. `None`: there was no proposal.
    pub(crate) fn record_second(&mut self, longest: Option<Duration>, slow_wait: Duration) {
        self.record_verdict(match longest {
            Some(wait) if wait >= slow_wait => Verdict::Slow,
            Some(_) => Verdict::Normal,
            None => Verdict::Unknown,
        });
    }

    /// Notes whether a second was slow.
    pub(crate) fn record_verdict(&mut self, verdict: Verdict) {
        let is_slow = verdict == Verdict::Slow;
        if verdict != Verdict::Unknown {
            self.seconds = self.seconds << 1 | u8::from(is_slow);
        }

        self.quiet_seconds = if is_slow { 0 } else { self.quiet_seconds + 1 };
        if self.quiet_seconds == QUIET_SECONDS_MAX {
            *self = Self::default();
        }

        let slow = self.seconds.count_ones();
        self.is_raised = slow >= RAISE_AT || self.is_raised && slow > CLEAR_AT;
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.is_raised
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds with the alarm, given the longest wait of each in milliseconds.
    fn raised(millis: fn(u64) -> Option<u64>) -> Vec<u64> {
        let mut commits = SlowCommits::default();
        let slow = slow_threshold(Timing::DEFAULT, Duration::ZERO);
        let is_raised = |second: &u64| {
            commits.record_second(millis(*second).map(Duration::from_millis), slow);
            commits.is_raised()
        };
        (0..300).filter(is_raised).collect()
    }

    #[test]
    fn hiccups_raise_no_alarm() {
        assert_eq!(raised(|second| Some(if second % 20 < 4 { 3000 } else { 199 })), [0; 0]);
        assert_eq!(raised(|second| (second % 61 == 0).then_some(3000)), [0; 0]);
    }

    #[test]
    fn a_slow_log_raises_it_until_it_is_quick_or_idle() {
        let quick_again = raised(|second| Some(if second < 20 { 400 } else { 1 }));
        assert_eq!(quick_again, Vec::from_iter(4..25));
        assert_eq!(raised(|second| (second < 20).then_some(400)), Vec::from_iter(4..79));
    }

    #[test]
    fn rare_proposals_raise_it_too() {
        assert_eq!(raised(|second| (second % 30 == 0).then_some(400)), Vec::from_iter(120..300));
    }
}
