//! Leader placement: which voter should lead, given the priorities that the operator has set.
//!
//! Transferring leadership whenever a node of higher priority is up would make leadership flap. A
//! node with a bad clock, disk or link would take over, lose leadership for that fault, and take
//! over again. A node must therefore first be continuously healthy for a *probation* period, which
//! grows each time the node loses leadership or fails to take over.
//!
//! Every node keeps its own [`Placement`], so a new leader knows the other nodes' recent history.
//! Nothing here affects elections, and nothing is stored on disk.
//!
//! No I/O. Times are nanoseconds on this node's raw clock.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tollkeeper_engine::time::SECOND;

use crate::types::NodeId;
use crate::unfit::Unfit;

/// Each loss of leadership multiplies a node's probation by this factor.
const BACKOFF_FACTOR: u32 = 3;

const PROBATION_MAX: Duration = Duration::from_secs(30 * 60);

/// A node that has led for this long starts again with the shortest probation.
const STABLE_LEADER_NANOS: u64 = 10 * 60 * SECOND;

/// How many clock samples are kept for each peer.
const CLOCK_SAMPLES_MAX: usize = 64;

/// The least time between clock samples. A round trip hides as much gain as it lasts, so the
/// samples must span minutes: over their 252 s, a round trip of 300 ms hides 1,200 ppm.
const CLOCK_SAMPLE_INTERVAL_NANOS: u64 = 4 * SECOND;

/// A peer's clock is fast if it gains more than one part in this many. That is 1,000 ppm. Healthy
/// clocks differ by at most 500 ppm, and followers make a leader step down at about 2,500 ppm.
const FAST_CLOCK_DIVISOR: u64 = 1000;

/// A longer round trip moves the estimate by one part in this many of the difference. A shorter one
/// replaces the estimate, because load only adds delay.
const ROUND_TRIP_SMOOTHING: u64 = 8;

/// The number of suspensions that one term can number without reaching those of the next term.
const VERSIONS_PER_TERM: u64 = 1 << 20;

/// A period in which priorities cause no transfers. Nodes exchange it, and keep the latest version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrioritySuspension {
    pub version: u64,
    /// 0 if the suspension has expired, or the operator has ended it.
    pub remaining_nanos: u64,
}

/// A leader's explanation of why a voter of higher priority has not taken over yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingTransfer {
    pub to: NodeId,
    /// `None` if the voter is healthy.
    pub unfit: Option<Unfit>,
    /// How often the voter has lost leadership or failed to take over.
    pub failures: u32,
    pub probation_seconds: u64,
    /// The part of the probation that the voter has yet to pass.
    pub remaining_seconds: u64,
}

/// The timing of one status request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StatusTiming {
    pub(crate) requested_at: u64,
    pub(crate) received_at: u64,
    /// The peer's raw clock when it responded.
    pub(crate) peer_raw: u64,
    pub(crate) incarnation: u64,
}

#[derive(Default)]
struct PeerRecord {
    round_trip_nanos: Option<u64>,
    clock_samples: VecDeque<StatusTiming>,
    has_fast_clock: bool,
    /// Since when the current leader has found the peer healthy in every round.
    healthy_since: Option<u64>,
    /// How often the peer has lost leadership or failed to take over.
    failures: u32,
}

#[derive(Clone, Copy)]
struct ObservedLeader {
    node: NodeId,
    term: u64,
    since: u64,
}

/// One node's knowledge for choosing a leader.
#[derive(Default)]
pub(crate) struct Placement {
    peers: BTreeMap<NodeId, PeerRecord>,
    leader: Option<ObservedLeader>,
    suspension_version: u64,
    suspended_until: u64,
}

impl Placement {
    pub(crate) fn retain_members(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.peers.retain(|node, _| is_member(*node));
    }

    /// Updates the round trip to `node`, detects a restart, and checks the rate of its clock.
    pub(crate) fn record_status(&mut self, node: NodeId, timing: StatusTiming) {
        let peer = self.peers.entry(node).or_default();
        let sample = timing.received_at.saturating_sub(timing.requested_at);
        let estimate = peer.round_trip_nanos.map_or(sample, |known| known.min(sample));
        peer.round_trip_nanos = Some(estimate + (sample - estimate) / ROUND_TRIP_SMOOTHING);

        // A restart can fall between two rounds, so that no round finds the peer unhealthy.
        if peer.clock_samples.back().is_some_and(|last| last.incarnation != timing.incarnation) {
            peer.healthy_since = None;
        }

        // The peer read its clock between each request and its response. So no network delay can
        // make a correct clock advance by more than the time from an earlier request until now.
        let samples = &mut peer.clock_samples;
        samples.retain(|earlier| earlier.incarnation == timing.incarnation);
        peer.has_fast_clock = samples.iter().any(|earlier| {
            let elapsed_max = timing.received_at.saturating_sub(earlier.requested_at);
            let peer_elapsed = timing.peer_raw.saturating_sub(earlier.peer_raw);
            peer_elapsed > elapsed_max + elapsed_max / FAST_CLOCK_DIVISOR
        });
        let due_at = samples.back().map(|last| last.requested_at + CLOCK_SAMPLE_INTERVAL_NANOS);
        if due_at.is_none_or(|at| timing.requested_at >= at) {
            if samples.len() == CLOCK_SAMPLES_MAX {
                samples.pop_front();
            }
            samples.push_back(timing);
        }
    }

    /// Records the current leader. If it has replaced another node, that node's probation grows,
    /// unless an operator has suspended priorities.
    pub(crate) fn record_leader(&mut self, node: NodeId, term: u64, now: u64) {
        let previous = self.leader;
        let since = previous.filter(|last| last.node == node).map_or(now, |last| last.since);
        self.leader = Some(ObservedLeader { node, term, since });

        if previous.is_none_or(|last| last.term != term) {
            self.peers.values_mut().for_each(|peer| peer.healthy_since = None);
        }
        if let Some(replaced) = previous.filter(|last| last.node != node)
            && !self.is_suspended(now)
        {
            self.record_failure(replaced.node);
        }
        if now.saturating_sub(since) >= STABLE_LEADER_NANOS {
            self.peers.entry(node).or_default().failures = 0;
        }
    }

    /// Records that `node` has won `term`, whether or not it still leads.
    ///
    /// Does nothing before the first call to [`Self::record_leader`]. Until then, Raft may report
    /// the leader from before this node's restart.
    pub(crate) fn record_election(&mut self, node: NodeId, term: u64, now: u64) {
        if self.leader.is_some() {
            self.record_leader(node, term, now);
        }
    }

    pub(crate) fn record_failure(&mut self, node: NodeId) {
        let peer = self.peers.entry(node).or_default();
        peer.failures = peer.failures.saturating_add(1);
        peer.healthy_since = None;
    }

    /// Records whether the leader has found `node` healthy in this round.
    pub(crate) fn record_health(&mut self, node: NodeId, is_healthy: bool, now: u64) {
        let peer = self.peers.entry(node).or_default();
        peer.healthy_since = is_healthy.then(|| peer.healthy_since.unwrap_or(now));
    }

    /// Returns the probation of `node`. `shortest` applies to a node without failures.
    pub(crate) fn probation(&self, node: NodeId, shortest: Duration) -> Duration {
        let failures = self.peers.get(&node).map_or(0, |peer| peer.failures);
        shortest.saturating_mul(BACKOFF_FACTOR.saturating_pow(failures)).min(PROBATION_MAX)
    }

    /// Returns whether the priority of `node` is in effect: the node has passed its probation, and
    /// priorities are not suspended.
    pub(crate) fn is_eligible(&self, node: NodeId, shortest: Duration, now: u64) -> bool {
        let healthy_for = self.healthy_for(node, now);
        !self.is_suspended(now) && healthy_for >= Some(self.probation(node, shortest))
    }

    fn healthy_for(&self, node: NodeId, now: u64) -> Option<Duration> {
        let healthy_since = self.peers.get(&node)?.healthy_since?;
        Some(Duration::from_nanos(now.saturating_sub(healthy_since)))
    }

    /// Describes how far `to` is from passing its probation.
    pub(crate) fn pending_transfer(
        &self,
        to: NodeId,
        unfit: Option<Unfit>,
        shortest: Duration,
        now: u64,
    ) -> PendingTransfer {
        let probation_seconds = self.probation(to, shortest).as_secs();
        let healthy_seconds = self.healthy_for(to, now).unwrap_or_default().as_secs();
        PendingTransfer {
            to,
            unfit,
            failures: self.peers.get(&to).map_or(0, |peer| peer.failures),
            probation_seconds,
            remaining_seconds: probation_seconds.saturating_sub(healthy_seconds),
        }
    }

    pub(crate) fn has_fast_clock(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.has_fast_clock)
    }

    /// Returns the estimated round trip to `node`, or `u64::MAX` if it has never responded.
    pub(crate) fn round_trip_nanos(&self, node: NodeId) -> u64 {
        self.peers.get(&node).and_then(|peer| peer.round_trip_nanos).unwrap_or(u64::MAX)
    }

    pub(crate) fn suspension(&self, now: u64) -> PrioritySuspension {
        PrioritySuspension {
            version: self.suspension_version,
            remaining_nanos: self.suspended_until.saturating_sub(now),
        }
    }

    pub(crate) fn is_suspended(&self, now: u64) -> bool {
        now < self.suspended_until
    }

    /// Suspends priorities for `duration`, on the leader of `term`. Zero resumes them.
    ///
    /// The version includes the term, so that it also exceeds versions that this leader has missed.
    pub(crate) fn suspend(
        &mut self,
        term: u64,
        duration: Duration,
        now: u64,
    ) -> PrioritySuspension {
        let known = self.suspension_version.max(term.saturating_mul(VERSIONS_PER_TERM));
        let remaining_nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let suspension = PrioritySuspension { version: known.saturating_add(1), remaining_nanos };
        self.merge_suspension(suspension, now);
        suspension
    }

    /// Adopts `suspension` if it is newer than the known one. If it resumes priorities, every node
    /// gets the shortest probation again.
    pub(crate) fn merge_suspension(&mut self, suspension: PrioritySuspension, now: u64) {
        if suspension.version > self.suspension_version {
            self.suspension_version = suspension.version;
            self.suspended_until = now.saturating_add(suspension.remaining_nanos);
            if suspension.remaining_nanos == 0 {
                self.peers.values_mut().for_each(|peer| peer.failures = 0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORTEST: Duration = Duration::from_secs(5);
    const MILLISECOND: u64 = SECOND / 1000;

    #[test]
    fn one_unhealthy_round_restarts_the_probation() {
        let mut placement = Placement::default();
        let is_eligible = |second: &u64| {
            placement.record_health(2, *second != 4, second * SECOND);
            placement.is_eligible(2, SHORTEST, second * SECOND)
        };
        assert_eq!((0..20).find(is_eligible), Some(10));
    }

    #[test]
    fn a_restart_between_two_rounds_restarts_the_probation() {
        let mut placement = Placement::default();
        let is_eligible = |second: &u64| {
            let now = second * SECOND;
            let incarnation = if *second < 4 { 1 } else { 2 };
            let timing =
                StatusTiming { requested_at: now, received_at: now, peer_raw: now, incarnation };
            placement.record_status(2, timing);
            placement.record_health(2, true, now);
            placement.is_eligible(2, SHORTEST, now)
        };
        assert_eq!((0..20).find(is_eligible), Some(9));
    }

    #[test]
    fn the_probation_grows_with_each_loss_until_the_node_has_led_for_ten_minutes() {
        let mut placement = Placement::default();
        let mut lose = |term: u64| {
            placement.record_leader(2, 2 * term, 0);
            placement.record_leader(1, 2 * term + 1, 0);
            placement.probation(2, SHORTEST).as_secs()
        };
        assert_eq!([1, 2, 3, 4, 5, 6, 7].map(&mut lose), [15, 45, 135, 405, 1215, 1800, 1800]);
        assert_eq!((8..100).map(lose).min(), Some(1800));

        placement.record_leader(2, 300, 0);
        placement.record_leader(2, 301, STABLE_LEADER_NANOS);
        assert_eq!(placement.probation(2, SHORTEST), SHORTEST);
    }

    #[test]
    fn a_leader_from_before_a_restart_gets_no_back_off() {
        let mut placement = Placement::default();
        placement.record_election(2, 7, 0);
        placement.record_election(1, 8, SECOND);
        placement.record_leader(1, 8, SECOND);
        assert_eq!(placement.probation(2, SHORTEST), SHORTEST);

        placement.record_election(2, 9, 2 * SECOND);
        placement.record_leader(2, 9, 2 * SECOND);
        placement.record_election(1, 10, 3 * SECOND);
        placement.record_leader(1, 10, 3 * SECOND);
        assert_eq!(placement.probation(2, SHORTEST), 3 * SHORTEST);
    }

    #[test]
    fn a_pending_transfer_counts_down_the_longer_probation() {
        let mut placement = Placement::default();
        placement.record_failure(2);
        placement.record_failure(2);
        placement.record_health(2, true, 10 * SECOND);
        let expected = PendingTransfer {
            to: 2,
            unfit: None,
            failures: 2,
            probation_seconds: 45,
            remaining_seconds: 25,
        };
        assert_eq!(placement.pending_transfer(2, None, SHORTEST, 30 * SECOND), expected);
    }

    #[test]
    fn only_a_fast_clock_is_reported_whatever_the_delay() {
        let has_fast_clock = |ppm: u64, delay: fn(u64) -> u64| {
            let mut placement = Placement::default();
            (1..600).any(|second| {
                let requested_at = second * SECOND;
                let answered_at = requested_at + delay(second) * MILLISECOND;
                let timing = StatusTiming {
                    requested_at,
                    received_at: answered_at + delay(second + 1) * MILLISECOND,
                    peer_raw: answered_at + answered_at / 1_000_000 * ppm,
                    incarnation: 1,
                };
                placement.record_status(2, timing);
                placement.has_fast_clock(2)
            })
        };
        assert!(!has_fast_clock(900, |second| second % 2 * 300));
        assert!(has_fast_clock(1100, |_| 1));
        // Followers depose a leader with this drift, so it must be found on slow links too.
        assert!(has_fast_clock(2500, |_| 35));
        assert!(has_fast_clock(2500, |_| 150));
    }

    #[test]
    fn the_latest_suspension_wins_and_is_never_prolonged() {
        let [mut old_leader, mut new_leader] = [(); 2].map(|()| Placement::default());
        let suspension = old_leader.suspend(3, Duration::from_secs(60), 0);
        new_leader.merge_suspension(suspension, SECOND);
        new_leader.merge_suspension(suspension, 30 * SECOND);
        assert_eq!([60, 61].map(|second| new_leader.is_suspended(second * SECOND)), [true, false]);

        let resumed = Placement::default().suspend(4, Duration::ZERO, 0);
        old_leader.merge_suspension(resumed, SECOND);
        old_leader.merge_suspension(suspension, SECOND);
        assert!(!old_leader.is_suspended(SECOND));
    }

    /// Regression: only the leader forgot the failures, so the next leader still counted them.
    #[test]
    fn resuming_resets_the_back_off_on_every_node_once() {
        let [mut leader, mut follower] = [(); 2].map(|()| Placement::default());
        leader.record_failure(3);
        follower.record_failure(3);

        let resumed = leader.suspend(4, Duration::ZERO, 0);
        follower.merge_suspension(resumed, SECOND);
        assert_eq!([&leader, &follower].map(|node| node.probation(3, SHORTEST)), [SHORTEST; 2]);

        follower.record_failure(3);
        follower.merge_suspension(resumed, 2 * SECOND);
        assert_eq!(follower.probation(3, SHORTEST), 3 * SHORTEST);
    }
}
