//! Distinguishes persistently slow commits from a single stall. No I/O.
//!
//! A second is *slow* if a [proposal](crate::Proposals) waited at least `slow_threshold` in it. The
//! alarm depends on the last eight conclusive seconds, with hysteresis so that it does not flap.

use std::time::Duration;

use crate::timing::Timing;

/// A shorter wait is never slow. Most gateways time out after 250 ms.
const SLOW_MIN: Duration = Duration::from_millis(200);

/// The alarm is raised when this many of the last eight conclusive seconds are slow.
const RAISE_AT: u32 = 5;

/// The alarm clears when at most this many of those eight seconds are slow.
const CLEAR_AT: u32 = 2;

/// The alarm also clears after this many seconds without a slow proposal.
const QUIET_SECONDS_MAX: u32 = 60;

/// Returns the wait from which a proposal is slow.
///
/// An operator who raises the election timeout expects longer waits. `by_distance` is the longest
/// wait that the distance between the nodes explains.
pub(crate) fn slow_threshold(timing: Timing, by_distance: Duration) -> Duration {
    SLOW_MIN.max(timing.election / 3).max(by_distance)
}

/// The classification of one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Slow,
    Normal,
    /// The second counts neither for nor against the alarm, for example because there was no
    /// proposal.
    Unknown,
}

/// The state of the `slow_commits` alarm. The other latency alarms reuse this type for its
/// hysteresis.
#[derive(Debug, Default)]
pub(crate) struct SlowCommits {
    /// One bit for each of the last eight conclusive seconds, set if the second was slow.
    seconds: u8,
    quiet_seconds: u32,
    is_raised: bool,
}

impl SlowCommits {
    /// Records the longest wait in one second. `longest` is `None` if there was no proposal.
    pub(crate) fn record_second(&mut self, longest: Option<Duration>, slow_wait: Duration) {
        self.record_verdict(match longest {
            Some(wait) if wait >= slow_wait => Verdict::Slow,
            Some(_) => Verdict::Normal,
            None => Verdict::Unknown,
        });
    }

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
