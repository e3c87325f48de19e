//! Detects that the log is making progress, but more slowly than callers can wait, and diagnoses
//! why. No I/O.
//!
//! A *miss* is a request that was decided without the log because its caller could not wait. A
//! second is *late* if it has misses, and the average commit latency exceeds the average timeout of
//! those callers. `slow_commits.rs` decides when late seconds raise the alarm.
//!
//! Commit latency alone cannot distinguish network distance from overload or a slow disk. The round
//! trip of a status request can, because it involves neither the log nor a disk. A busy machine
//! also delays status requests, but unevenly. The *distance* is therefore the shortest recent round
//! trip. It stays low for a long time, unless the longer round trips are steady.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::stats::slow_commits::{SlowCommits, Verdict};
use crate::types::NodeId;

/// The alarm reports medians over this many late seconds.
const SAMPLES_MAX: usize = 5;

/// Callers with short timeouts may be rare, so up to this many slow seconds without a miss are
/// inconclusive.
const SECONDS_WITHOUT_MISS_MAX: u32 = 5;

/// Distance explains a commit latency of at most this many round trips. A follower's proposal needs
/// up to four.
const ROUND_TRIPS_MAX: u32 = 6;

/// A shorter round trip is never blamed for the latency.
const FAR_MIN: Duration = Duration::from_millis(2);

/// The distance is the minimum of at most this many round trips, one per second.
const DISTANCE_SECONDS_MAX: usize = 600;

/// Round trips are steady if this many in a row differ by at most an eighth.
const STEADY_SECONDS: usize = 5;

/// An average of durations that any thread can add to.
///
/// Relaxed ordering is enough: a sample whose duration and count fall into different seconds barely
/// changes either average.
#[derive(Debug, Default)]
pub(crate) struct Average {
    nanos: AtomicU64,
    count: AtomicU64,
}

impl Average {
    pub(crate) fn add(&self, nanos: u64) {
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the average since the last call, or `None` if nothing was added.
    pub(crate) fn take_average(&self) -> Option<Duration> {
        let count = self.count.swap(0, Ordering::Relaxed);
        self.nanos.swap(0, Ordering::Relaxed).checked_div(count).map(Duration::from_nanos)
    }
}

/// The measurements behind the alarm. The `Display` output names the cause and the remedy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LateLogReport {
    /// The commit latency of this node's requests.
    pub log_latency: Duration,
    /// How long the callers that missed the log were able to wait.
    pub caller_timeout: Duration,
    round_trip: Duration,
}

impl LateLogReport {
    /// Returns whether the distance between the nodes explains the latency.
    pub(crate) fn is_from_distance(&self) -> bool {
        self.round_trip >= FAR_MIN.max(self.log_latency / ROUND_TRIPS_MAX)
    }
}

impl fmt::Display for LateLogReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let log_latency = millis(self.log_latency);
        write!(
            out,
            "commit latency is {log_latency} ms, but callers wait only {} ms for a commit, so \
             their checks get no exact decision. ",
            millis(self.caller_timeout)
        )?;
        if !self.is_from_distance() {
            return out.write_str(
                "The distance between the nodes does not explain that: check their load and their \
                 disks, or raise the callers' timeouts",
            );
        }

        // The latency may double once all checks go through the log, and the log gets three
        // quarters of a timeout. A client gives each node a third of its own timeout. So for a
        // latency of 40 ms, the advice is 150 ms for a gateway and 450 ms for a client.
        let timeout = (3 * log_latency).next_multiple_of(50);
        write!(
            out,
            "The nodes are far apart, with a round trip of {} ms: raise `--answer-within` or \
             Envoy's `timeout` to {timeout} ms and a client's timeout to {} ms, give the limits \
             `answer = \"memory\"`, or run a cluster in each region. Use the values from the \
             slowest node",
            millis(self.round_trip),
            3 * timeout
        )
    }
}

fn millis(time: Duration) -> u128 {
    (time.as_micros() + 500) / 1000
}

/// One second's measurements on a node that has a leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LatencySample {
    /// `None` if none of this node's proposals was applied.
    pub(crate) log_latency: Option<Duration>,
    /// `None` if there was no miss.
    pub(crate) caller_timeout: Option<Duration>,
    /// See [`needed_round_trip`].
    pub(crate) round_trip: Duration,
}

/// The state of the alarm for a commit latency that exceeds the callers' timeouts.
#[derive(Debug, Default)]
pub(crate) struct LateLog {
    seconds: SlowCommits,
    samples: VecDeque<LateLogReport>,
    /// Newest first.
    round_trips: VecDeque<Duration>,
    /// The callers' timeout from a second that had misses but no applied proposal. It is carried
    /// over to the next second.
    unmatched_wait: Option<Duration>,
    seconds_without_miss: u32,
}

impl LateLog {
    pub(crate) fn record_second(&mut self, second: LatencySample) {
        if !second.round_trip.is_zero() {
            self.record_round_trip(second.round_trip);
        }
        let verdict = self.classify(second);
        self.seconds.record_verdict(verdict);
    }

    /// Clears the alarm, because the node reports the missing leader instead.
    pub(crate) fn record_no_leader(&mut self) {
        *self = Self { round_trips: core::mem::take(&mut self.round_trips), ..Self::default() };
    }

    fn record_round_trip(&mut self, round_trip: Duration) {
        self.round_trips.push_front(round_trip);
        let mut latest = self.round_trips.iter().copied().take(STEADY_SECONDS);
        let shortest = latest.clone().min().unwrap_or_default();
        let is_steady = latest.all(|time| time <= shortest + shortest / 8);
        self.round_trips.truncate(if is_steady { STEADY_SECONDS } else { DISTANCE_SECONDS_MAX });
    }

    /// Returns the round trip to the leader and a quorum, without the delays of a busy machine.
    pub(crate) fn distance(&self) -> Duration {
        self.round_trips.iter().copied().min().unwrap_or_default()
    }

    /// Returns the longest commit latency that the distance explains.
    pub(crate) fn expected_network_wait(&self) -> Duration {
        ROUND_TRIPS_MAX * self.distance()
    }

    fn classify(&mut self, second: LatencySample) -> Verdict {
        let earlier_wait = self.unmatched_wait.take();
        let caller_timeout = second.caller_timeout.or(earlier_wait);
        let Some(log_latency) = second.log_latency else {
            self.unmatched_wait = second.caller_timeout;
            // A log that applies nothing has stalled, which the node reports separately.
            return if earlier_wait.is_some() { Verdict::Normal } else { Verdict::Unknown };
        };

        let Some(caller_timeout) = caller_timeout else {
            self.seconds_without_miss = self.seconds_without_miss.saturating_add(1);
            let is_quick =
                self.samples.back().is_none_or(|last| log_latency <= last.caller_timeout);
            let are_callers_patient = self.seconds_without_miss > SECONDS_WITHOUT_MISS_MAX;
            return if is_quick || are_callers_patient {
                Verdict::Normal
            } else {
                Verdict::Unknown
            };
        };
        if log_latency <= caller_timeout {
            return Verdict::Normal;
        }

        self.seconds_without_miss = 0;
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        let round_trip = self.distance();
        self.samples.push_back(LateLogReport { log_latency, caller_timeout, round_trip });
        Verdict::Slow
    }

    /// Returns `None` unless the alarm is raised.
    pub(crate) fn report(&self) -> Option<LateLogReport> {
        self.seconds.is_raised().then(|| LateLogReport {
            log_latency: self.median(|sample| sample.log_latency),
            caller_timeout: self.median(|sample| sample.caller_timeout),
            // Use the maximum, because the distance may have changed in the first or the last of
            // these seconds.
            round_trip: self
                .samples
                .iter()
                .map(|sample| sample.round_trip)
                .max()
                .unwrap_or_default(),
        })
    }

    fn median(&self, time: fn(&LateLogReport) -> Duration) -> Duration {
        let mut times: Vec<Duration> = self.samples.iter().map(time).collect();
        times.sort_unstable();
        times.get(times.len() / 2).copied().unwrap_or_default()
    }
}

/// Returns the round trip within which this node reaches both the leader and a majority, or zero if
/// it has reached no other node.
///
/// `round_trips` has an entry for each reachable node, and zero for this node.
pub(crate) fn needed_round_trip(
    round_trips: &BTreeMap<NodeId, Duration>,
    voters: &[NodeId],
    leader: NodeId,
) -> Duration {
    let mut to_voters: Vec<_> = voters.iter().filter_map(|node| round_trips.get(node)).collect();
    to_voters.sort_unstable();
    let to_majority = to_voters.get(voters.len() / 2).copied();
    to_majority.max(round_trips.get(&leader)).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::slow_commits::slow_threshold;
    use crate::timing::Timing;

    const FAR: LatencySample = LatencySample {
        log_latency: Some(Duration::from_millis(210)),
        caller_timeout: Some(Duration::from_millis(15)),
        round_trip: Duration::from_millis(140),
    };
    const PATIENT: LatencySample = LatencySample { caller_timeout: None, ..FAR };
    const QUICK: LatencySample =
        LatencySample { log_latency: Some(Duration::from_millis(2)), ..PATIENT };
    const STALLED: LatencySample = LatencySample { log_latency: None, ..FAR };
    const IDLE: LatencySample = LatencySample { log_latency: None, ..PATIENT };

    /// The alarm of each second that has one.
    fn alarms(seen: impl Fn(usize) -> LatencySample) -> BTreeMap<usize, LateLogReport> {
        let mut log = LateLog::default();
        let alarm = |second| {
            log.record_second(seen(second));
            Some((second, log.report()?))
        };
        (0..200).filter_map(alarm).collect()
    }

    #[test]
    fn the_alarm_ends_with_its_cause() {
        for (after, end) in [(QUICK, 25), (STALLED, 26), (PATIENT, 30), (IDLE, 79)] {
            let raised = alarms(|second| if second < 20 { FAR } else { after });
            assert_eq!(Vec::from_iter(raised.into_keys()), Vec::from_iter(4..end), "{after:?}");
        }
    }

    #[test]
    fn hiccups_stalls_and_single_misses_raise_none() {
        assert!(alarms(|second| if second % 10 < 4 { FAR } else { QUICK }).is_empty());
        for steady in [STALLED, PATIENT, LatencySample { log_latency: QUICK.log_latency, ..FAR }] {
            assert!(alarms(|_| steady).is_empty(), "{steady:?}");
        }
    }

    #[test]
    fn rare_callers_raise_it_too() {
        assert_eq!(alarms(|second| if second % 30 == 0 { FAR } else { IDLE }).len(), 80);
        assert_eq!(alarms(|second| if second % 5 == 0 { FAR } else { PATIENT }).len(), 180);
        assert_eq!(alarms(|second| [STALLED, PATIENT, IDLE][second % 3]).len(), 187);
    }

    #[test]
    fn the_text_tells_distance_from_load() {
        let busy = LatencySample { round_trip: Duration::from_millis(5), ..FAR };
        for (usual, odd, words) in [(FAR, busy, "`timeout` to 650 ms"), (busy, FAR, "their load")] {
            let text = alarms(|second| if second == 9 { odd } else { usual })[&9].to_string();
            assert!(text.starts_with("commit latency is 210 ms, but callers wait only 15 ms"));
            // The console cuts longer sentences.
            assert!(text.contains(words) && text.len() < 390, "{text}");
        }
    }

    #[test]
    fn only_steady_round_trips_make_near_nodes_far() {
        for (millis, is_far) in [([140, 143, 150], true), ([140, 60, 400], false)] {
            let raised = alarms(|second| match second {
                0..10 => LatencySample { round_trip: Duration::from_millis(1), ..QUICK },
                _ => LatencySample { round_trip: Duration::from_millis(millis[second % 3]), ..FAR },
            });
            assert_eq!(raised.len(), 186);
            assert!(raised.values().all(|late| late.is_from_distance() == is_far), "{millis:?}");
        }
    }

    /// Regression: `slow_commits` never ended in a healthy cluster across regions.
    #[test]
    fn a_wait_that_distance_explains_is_not_slow() {
        let timing = Timing { election: Duration::from_secs(1), ..Timing::DEFAULT };
        for (round_trips, slow) in [([150, 152, 160], 900), ([150, 1, 400], 333), ([1; 3], 333)] {
            let mut log = LateLog::default();
            for millis in round_trips.repeat(5) {
                log.record_second(LatencySample {
                    round_trip: Duration::from_millis(millis),
                    ..PATIENT
                });
            }
            assert_eq!(slow_threshold(timing, log.expected_network_wait()).as_millis(), slow);
        }
    }

    #[test]
    fn a_far_node_counts_only_if_the_log_needs_it() {
        let needed = |millis: &[u64], leader| {
            let round_trips = (1..).zip(millis.iter().copied().map(Duration::from_millis));
            needed_round_trip(&round_trips.collect(), &[1, 2, 3], leader).as_millis()
        };
        assert_eq!([1, 2, 3].map(|leader| needed(&[0, 1, 140], leader)), [1, 1, 140]);
        assert_eq!(needed(&[0, 140], 1), 140);
    }
}
