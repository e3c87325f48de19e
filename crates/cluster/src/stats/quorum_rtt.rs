//! Detects that the round trip to a quorum is too long for the election timeout. Votes then arrive
//! too late, so the cluster may fail to elect its first or its next leader. No I/O.

use std::time::Duration;

use crate::stats::slow_commits::{SlowCommits, Verdict};
use crate::timing::Timing;

/// The recommended election timeout, in round trips. The alarm is raised at two or fewer.
const ROUND_TRIPS_ADVISED: u32 = 3;

/// The state of the `election_timeout` alarm.
#[derive(Debug, Default)]
pub(crate) struct QuorumRttAlarm {
    seconds: SlowCommits,
    /// The last round trip that was too long.
    round_trip: Duration,
}

impl QuorumRttAlarm {
    /// Records one second's round trip to a quorum, which is zero if no quorum was reached.
    pub(crate) fn record_second(&mut self, round_trip: Duration, timing: Timing) {
        let is_too_long = round_trip >= timing.election / 2;
        self.seconds.record_verdict(if is_too_long { Verdict::Slow } else { Verdict::Normal });
        if is_too_long {
            self.round_trip = round_trip;
        }
    }

    pub(crate) fn alarm(&self, timing: Timing) -> Option<String> {
        let advised_seconds = (ROUND_TRIPS_ADVISED * self.round_trip).as_secs() + 1;
        self.seconds.is_raised().then(|| {
            format!(
                "a round trip to a majority takes {} ms or more, which is too long to elect a leader \
                 within {} ms. The nodes are far apart or overloaded: start all of them with \
                 `--election-timeout {advised_seconds}s`, or run a cluster in each region",
                self.round_trip.as_millis(),
                timing.election.as_millis()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alarm(election: u64, round_trips: &[&[u64]]) -> Option<String> {
        let timing = Timing { election: Duration::from_millis(election), ..Timing::DEFAULT };
        let mut quorum_rtt_alarm = QuorumRttAlarm::default();
        for millis in round_trips.concat() {
            quorum_rtt_alarm.record_second(Duration::from_millis(millis), timing);
        }
        quorum_rtt_alarm.alarm(timing)
    }

    /// Regression: nodes 140 ms apart elected no leader, and blamed a lost majority.
    #[test]
    fn only_a_lasting_distance_raises_the_alarm_and_its_advice_ends_it() {
        assert!(alarm(150, &[&[140; 5]]).unwrap().contains("`--election-timeout 1s`"));
        assert!(alarm(1000, &[&[700; 5]]).unwrap().contains("`--election-timeout 3s`"));
        assert_eq!(alarm(1000, &[&[140; 20]]), None);
        assert_eq!(alarm(150, &[&[1; 9], &[200; 4]]), None);
        assert_eq!(alarm(150, &[&[140; 9], &[0; 6]]), None);
    }
}
