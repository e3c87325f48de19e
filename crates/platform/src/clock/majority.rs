//! How the wall time of a cluster follows the clocks of its machines. Pure.
//!
//! Wall time runs on from one log entry to the next, whoever leads. The leader corrects it only as
//! far as all clocks of some majority agree. So a minority of wrong clocks can neither push it nor
//! keep it back.
//!
//! | the clocks of a majority are | wall time |
//! | --- | --- |
//! | ahead or behind | is slewed towards them, by 0.1 % |
//! | ahead, and a node has counted time that the leader missed | skips that time |
//! | ahead, and all nodes have restarted | skips the downtime; a long one only after 30 s |
//! | more than a minute behind | is theirs, and windows get a [lead](tollkeeper_engine::time::WindowOffset) |

use tollkeeper_engine::time::{Now, SECOND};

/// Windows get a lead if they are further ahead of the clocks than this.
pub const WINDOW_OFFSET_NANOS_MIN: u64 = 60 * SECOND;

/// A smaller difference is slewed, not skipped.
const STEP_NANOS_MIN: u64 = SECOND / 10;

/// A longer downtime is not believed at once, because machines often boot with a wrong clock.
const TRUSTED_DOWNTIME_NANOS_MAX: u64 = 600 * SECOND;

/// How long NTP has to correct such clocks. After that they are believed.
const NTP_GRACE_NANOS: u64 = 30 * SECOND;

/// An older report is ignored. Nodes report every second or two.
const REPORT_AGE_NANOS_MAX: u64 = 3 * SECOND;

/// What a node has said about the time, in nanoseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockReport {
    /// The clock of its machine.
    pub system: u64,
    /// The wall time of the last log entry, plus its lead and the time since. `None` if the node
    /// has restarted, and may have missed time.
    pub extrapolated: Option<u64>,
    /// When the report arrived, by the raw clock of the node that has it.
    pub raw: u64,
}

/// What the leader should do about wall time. Times are nanoseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockCorrection {
    /// Skip to this time.
    pub step_to: Option<u64>,
    /// The time nearest to wall time that a majority of the clocks supports. Slew towards it.
    pub target: u64,
    /// How many seconds windows are ahead, if they need a lead. Otherwise 0.
    pub window_offset_seconds: u32,
    /// Whether the clocks of a majority determine the time to within a minute.
    pub is_certain: bool,
}

/// The clocks of the voters, as one node knows them.
#[derive(Debug, Default)]
pub struct MajorityClock {
    reports: Vec<ClockReport>,
    voters: usize,
    has_caught_up: bool,
    /// The raw time since which following the clocks would make the calendar jump.
    suspect_since: Option<u64>,
}

/// What the reports say together. If two of three voters report 10:00 and 10:05, these are
/// `earliest` and `latest`. If the third reports 12:00, both are 10:05.
struct ClockAgreement {
    /// Each node of some majority says that it is at least this late.
    earliest: u64,
    /// Each node of some majority says that it is at most this late.
    latest: u64,
    /// The latest time that a node has counted.
    extrapolated: Option<u64>,
}

impl ClockAgreement {
    /// The time to which a node should skip if its own time is `own`. `None` if it has missed too
    /// little to skip.
    fn catch_up_target(&self, local_nanos: u64) -> Option<u64> {
        let until = self.extrapolated.unwrap_or(u64::MAX).min(self.earliest);
        (until.saturating_sub(local_nanos) > STEP_NANOS_MIN).then_some(until)
    }

    /// Whether the calendar would jump far ahead if it followed the clocks, because it skips a
    /// downtime or a lead ends.
    fn is_suspect(&self, now: Now) -> bool {
        let reach = if self.extrapolated.is_none() { u64::MAX } else { now.aligned().as_nanos() };
        self.earliest.min(reach).saturating_sub(now.calendar().as_nanos())
            > TRUSTED_DOWNTIME_NANOS_MAX
    }
}

impl MajorityClock {
    /// Replaces the reports: one for each of the `voters` that has answered. Without a majority,
    /// the old reports stay until they expire, because busy nodes sometimes fail to answer.
    pub fn set_reports(&mut self, reports: Vec<ClockReport>, voters: usize) {
        if reports.len() > voters / 2 {
            self.reports = reports;
            self.voters = voters;
        }
    }

    /// Notes the time by this node's log, at the raw time `raw`.
    pub fn record_local_time(&mut self, now: Now, raw: u64) {
        let Some(agreed) = self.agreement(raw) else { return };
        let local_nanos = now.aligned().as_nanos();
        self.suspect_since = agreed.is_suspect(now).then(|| self.suspect_since.unwrap_or(raw));

        // If machines boot with their clocks in 1970, the downtime is unknown until they are set.
        let is_known = agreed.extrapolated.is_some()
            || local_nanos.saturating_sub(agreed.earliest) < WINDOW_OFFSET_NANOS_MIN;
        self.has_caught_up |= is_known && agreed.catch_up_target(local_nanos).is_none();
    }

    /// Whether this node has made up for the time during which it was down.
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    /// What to do if it is `now` at the raw time `raw`. `None` unless a majority has reported.
    pub fn correction(&self, now: Now, raw: u64) -> Option<ClockCorrection> {
        let agreed = self.agreement(raw)?;
        let local_nanos = now.aligned().as_nanos();
        let is_believed = !agreed.is_suspect(now)
            || self.suspect_since.is_some_and(|since| raw.saturating_sub(since) >= NTP_GRACE_NANOS);

        let target = now.utc.as_nanos().clamp(agreed.earliest, agreed.latest);
        let window_offset_seconds = match local_nanos.saturating_sub(target) {
            _ if !is_believed => now.window_offset.seconds,
            ..=WINDOW_OFFSET_NANOS_MIN => 0,
            // Each new lead takes a log entry, so the noise of reports must not change it.
            _ if now.utc.as_nanos().abs_diff(target) < SECOND => now.window_offset.seconds,
            ahead => u32::try_from(ahead.saturating_add(SECOND / 2) / SECOND).unwrap_or(u32::MAX),
        };

        let step_to = agreed.catch_up_target(local_nanos).filter(|_| is_believed);
        let is_certain = agreed.latest - agreed.earliest < WINDOW_OFFSET_NANOS_MIN;
        Some(ClockCorrection { step_to, target, window_offset_seconds, is_certain })
    }

    fn agreement(&self, raw: u64) -> Option<ClockAgreement> {
        let mut clocks = Vec::new();
        let mut extrapolated = None;
        for report in &self.reports {
            let age = raw.saturating_sub(report.raw);
            if age <= REPORT_AGE_NANOS_MAX {
                clocks.push(report.system.saturating_add(age));
                extrapolated =
                    extrapolated.max(report.extrapolated.map(|at| at.saturating_add(age)));
            }
        }

        clocks.sort_unstable();
        let latest = *clocks.get(self.voters / 2)?;
        let earliest = clocks[clocks.len() - 1 - self.voters / 2].min(latest);
        Some(ClockAgreement { earliest, latest, extrapolated })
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

    fn reports(clocks: &[u64], extrapolated: Option<u64>, raw: u64) -> Vec<ClockReport> {
        clocks.iter().map(|&system| ClockReport { system, extrapolated, raw }).collect()
    }

    /// All three nodes have restarted, and their log ends at noon. `raw` nanoseconds later, their
    /// clocks show `system`. Returns the time to skip to.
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
