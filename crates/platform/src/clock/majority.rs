//! Keeps the cluster's wall time in line with the system clocks of a majority of voters.
//!
//! Wall time continues from one log entry to the next, whichever node leads. It drifts, and it
//! misses any time the cluster was down, but no single system clock can be trusted to correct it.
//! The leader therefore corrects it only towards the median of the voters' clocks. A minority of
//! wrong clocks can neither advance it nor hold it back.
//!
//! - Normally wall time is slewed towards the median, by at most 0.1%.
//! - If it is behind and another node tracked time that the leader missed, it is stepped forward.
//! - If it is behind and every node has restarted, it is stepped over the downtime. A step of more
//!   than 10 minutes waits 30 seconds for confirmation.
//! - If it is more than a minute ahead, it is set back. Windows cannot follow, or they would grant
//!   their quotas again, so they keep an [offset](tollkeeper_engine::time::WindowOffset).
//!
//! This module does no I/O. Times are nanoseconds since the Unix epoch, except for
//! `received_at_raw`, which is a reading of this node's raw clock.

use tollkeeper_engine::time::{Now, SECOND};

/// Windows get an offset once they are more than this far ahead of the system clocks.
pub const WINDOW_OFFSET_NANOS_MIN: u64 = 60 * SECOND;

/// A smaller lag is slewed rather than stepped.
const STEP_NANOS_MIN: u64 = SECOND / 10;

/// A correction that moves the calendar forward by more than this must be confirmed first, because
/// machines often boot with a wrong clock.
const TRUSTED_DOWNTIME_NANOS_MAX: u64 = 600 * SECOND;

/// How long the voters must keep reporting a large jump before it is applied. This gives NTP time
/// to fix their clocks.
const NTP_GRACE_NANOS: u64 = 30 * SECOND;

/// Older reports are ignored. Nodes report every second or two.
const REPORT_AGE_NANOS_MAX: u64 = 3 * SECOND;

/// One voter's clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockReport {
    /// The voter's system clock.
    pub system: u64,
    /// The window time of the voter's last log entry, plus the time elapsed since. `None` if the
    /// voter has restarted and may have missed some time.
    pub extrapolated: Option<u64>,
    /// When this node received the report, on its raw clock.
    pub received_at_raw: u64,
}

/// The adjustment that the leader should make to wall time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockCorrection {
    /// The window time to step forward to, if time was missed.
    pub step_to: Option<u64>,
    /// What to slew towards: the point in the median range that is closest to wall time.
    pub target: u64,
    /// How far windows run ahead of wall time, or 0 if they need no offset.
    pub window_offset_seconds: u32,
    /// Whether the median range is narrower than a minute.
    pub clocks_agree: bool,
}

/// An estimate of UTC from the voters' latest clock reports.
#[derive(Debug, Default)]
pub struct MajorityClock {
    reports: Vec<ClockReport>,
    voters: usize,
    has_caught_up: bool,
    /// When the large jump that is awaiting confirmation was first seen, on the raw clock.
    suspect_since: Option<u64>,
}

/// The median range: bounds on the median of the voters' system clocks. The bounds are equal if the
/// number of voters is odd and all have reported.
///
/// With three voters, reports of 10:00 and 10:05 give the range 10:00 to 10:05. If the third then
/// reports 12:00, both bounds are 10:05.
struct MedianRange {
    /// A majority of clocks read at least this.
    earliest: u64,
    /// A majority of clocks read at most this.
    latest: u64,
    /// The latest window time that any voter has extrapolated.
    extrapolated: Option<u64>,
}

impl MedianRange {
    /// Returns where to step forward to, if the window time `local_nanos` is too far behind to
    /// slew.
    ///
    /// If any voter has extrapolated the time, the step goes no further than that.
    fn catch_up_target(&self, local_nanos: u64) -> Option<u64> {
        let until = self.extrapolated.unwrap_or(u64::MAX).min(self.earliest);
        (until.saturating_sub(local_nanos) > STEP_NANOS_MIN).then_some(until)
    }

    /// Returns whether following the clocks would move the calendar far forward, either by stepping
    /// over downtime or by removing the window offset.
    fn is_suspect(&self, now: Now) -> bool {
        let reach = if self.extrapolated.is_none() { u64::MAX } else { now.aligned().as_nanos() };
        self.earliest.min(reach).saturating_sub(now.calendar().as_nanos())
            > TRUSTED_DOWNTIME_NANOS_MAX
    }
}

impl MajorityClock {
    /// Replaces the reports, one for each voter that responded, unless they come from less than a
    /// majority of `voters`. Busy nodes sometimes fail to respond, so the old reports are then kept
    /// until they expire.
    pub fn set_reports(&mut self, reports: Vec<ClockReport>, voters: usize) {
        if reports.len() > voters / 2 {
            self.reports = reports;
            self.voters = voters;
        }
    }

    /// Compares the time according to this node's log with the reports. Call it periodically.
    pub fn record_local_time(&mut self, now: Now, raw: u64) {
        let Some(agreed) = self.agreement(raw) else { return };
        let local_nanos = now.aligned().as_nanos();
        self.suspect_since = agreed.is_suspect(now).then(|| self.suspect_since.unwrap_or(raw));

        // If machines boot with their clocks at 1970, the downtime is unknown until the clocks are
        // set.
        let is_known = agreed.extrapolated.is_some()
            || local_nanos.saturating_sub(agreed.earliest) < WINDOW_OFFSET_NANOS_MIN;
        self.has_caught_up |= is_known && agreed.catch_up_target(local_nanos).is_none();
    }

    /// Returns whether this node has made up for the time it was down. Once true, it stays true.
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    /// Returns how to adjust `now`, or `None` without fresh reports from a majority.
    pub fn correction(&self, now: Now, raw: u64) -> Option<ClockCorrection> {
        let agreed = self.agreement(raw)?;
        let local_nanos = now.aligned().as_nanos();
        let is_confirmed = !agreed.is_suspect(now)
            || self.suspect_since.is_some_and(|since| raw.saturating_sub(since) >= NTP_GRACE_NANOS);

        let target = now.utc.as_nanos().clamp(agreed.earliest, agreed.latest);
        let window_offset_seconds = match local_nanos.saturating_sub(target) {
            _ if !is_confirmed => now.window_offset.seconds,
            ..=WINDOW_OFFSET_NANOS_MIN => 0,
            // Each change of offset costs a log entry, so ignore jitter in the reports.
            _ if now.utc.as_nanos().abs_diff(target) < SECOND => now.window_offset.seconds,
            ahead => u32::try_from(ahead.saturating_add(SECOND / 2) / SECOND).unwrap_or(u32::MAX),
        };

        let step_to = agreed.catch_up_target(local_nanos).filter(|_| is_confirmed);
        let clocks_agree = agreed.latest - agreed.earliest < WINDOW_OFFSET_NANOS_MIN;
        Some(ClockCorrection { step_to, target, window_offset_seconds, clocks_agree })
    }

    fn agreement(&self, raw: u64) -> Option<MedianRange> {
        let mut clocks = Vec::new();
        let mut extrapolated = None;
        for report in &self.reports {
            let age = raw.saturating_sub(report.received_at_raw);
            if age <= REPORT_AGE_NANOS_MAX {
                clocks.push(report.system.saturating_add(age));
                extrapolated =
                    extrapolated.max(report.extrapolated.map(|at| at.saturating_add(age)));
            }
        }

        clocks.sort_unstable();
        let latest = *clocks.get(self.voters / 2)?;
        let earliest = clocks[clocks.len() - 1 - self.voters / 2].min(latest);
        Some(MedianRange { earliest, latest, extrapolated })
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tollkeeper_engine::time::{Nanos, Timestamp, UtcTime};

    use super::*;

    const HOUR: u64 = 3600 * SECOND;
    const NOON: u64 = 500_004 * HOUR;

    fn at(utc: u64) -> Now {
        Now::new(Timestamp::from_nanos(1), UtcTime::from_nanos(utc))
    }

    fn reports(
        clocks: &[u64],
        extrapolated: Option<u64>,
        received_at_raw: u64,
    ) -> Vec<ClockReport> {
        clocks.iter().map(|&system| ClockReport { system, extrapolated, received_at_raw }).collect()
    }

    /// Simulates a restart of all three nodes, whose log ends at noon. Their clocks read `system`
    /// after `raw` nanoseconds. Returns the time to step to.
    fn restarted(clock: &mut MajorityClock, system: u64, raw: u64) -> Option<u64> {
        clock.set_reports(reports(&[system; 3], None, raw), 3);
        clock.record_local_time(at(NOON + raw), raw);
        clock.correction(at(NOON + raw), raw).unwrap().step_to
    }

    proptest! {
        #[test]
        fn a_minority_of_wrong_clocks_changes_nothing(
            wrong in vec(prop_oneof![0..2 * NOON, any::<u64>()], 0..=2), right in 1..=3_usize,
            counted in any::<Option<u64>>(), lead in prop_oneof![Just(0), 61..100_000_u32],
        ) {
            let clocks = [wrong, vec![NOON; right]].concat();
            let mut clock = MajorityClock::default();
            clock.set_reports(reports(&clocks, counted, 0), 5);
            let now = at(NOON + u64::from(lead) * SECOND).with_window_offset(lead);
            let found = clock.correction(now, 0).map(|it| (it.step_to, it.target, it.window_offset_seconds));
            prop_assert_eq!(found, (clocks.len() >= 3).then_some((None, NOON, lead)));
        }

        /// Regression: each new leader jumped to the time of the clocks, and so granted a day
        /// again.
        #[test]
        fn no_clocks_make_wall_time_skip_more_than_a_node_has_counted(
            clocks in vec(0..2 * NOON, 3), missed in 0..HOUR,
        ) {
            let mut clock = MajorityClock::default();
            clock.set_reports(reports(&clocks, Some(NOON), 0), 3);
            prop_assert!(clock.correction(at(NOON - missed), 0).unwrap().step_to <= Some(NOON));
        }
    }

    #[test]
    fn a_long_downtime_is_skipped_once_the_clocks_have_stayed_so() {
        let (clock, later) = (&mut MajorityClock::default(), NOON + 25 * HOUR);
        assert_eq!(restarted(clock, later, 0), None);
        assert_eq!(restarted(clock, later, NTP_GRACE_NANOS - 1), None);
        assert_eq!(restarted(clock, later, NTP_GRACE_NANOS), Some(later));
        assert!(!clock.has_caught_up());
        clock.record_local_time(at(later), NTP_GRACE_NANOS);
        assert!(clock.has_caught_up());
    }

    #[test]
    fn clocks_that_jump_ahead_do_not_end_an_old_window_offset_at_once() {
        let (mut clock, window_offset) = (MajorityClock::default(), 25 * 3600);
        let now = at(NOON).with_window_offset(window_offset).after(Nanos::new(48 * HOUR));
        let wrong = now.aligned().as_nanos();
        for (raw, expected) in [(0, window_offset), (NTP_GRACE_NANOS, 0)] {
            clock.set_reports(reports(&[wrong; 3], Some(wrong), raw), 3);
            clock.record_local_time(now, raw);
            assert_eq!(clock.correction(now, raw).unwrap().window_offset_seconds, expected);
        }
    }

    #[test]
    fn clocks_that_boot_wrong_say_the_downtime_once_they_are_set() {
        for wrong in [0, NOON + 25 * HOUR] {
            let (clock, right) = (&mut MajorityClock::default(), NOON + 90 * SECOND);
            assert_eq!(restarted(clock, wrong, 0), None);
            assert!(!clock.has_caught_up());
            assert_eq!(restarted(clock, right, 10 * SECOND), Some(right));
        }
    }
}
