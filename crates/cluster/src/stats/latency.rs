//! A node's measurements of commit and network latency.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tollkeeper_platform::metrics::stage_histogram::StageHistogram;

use crate::stats::late_log::{Average, LateLog};
use crate::stats::quorum_rtt::QuorumRttAlarm;
use crate::stats::slow_commits::{SlowCommits, slow_threshold};
use crate::timing::Timing;
use crate::timing::batch_delay::BatchDelay;
use crate::timing::tuning::Tuning;
use crate::types::NodeId;

/// The measurements behind the batch delay and the latency alarms.
#[derive(Default)]
pub(crate) struct Latency {
    batch_delay: Mutex<BatchDelay>,
    slow_commits: Mutex<SlowCommits>,
    late_log: Mutex<LateLog>,
    quorum_rtt: Mutex<QuorumRttAlarm>,
    /// The timeouts of callers whose requests were decided without the log.
    pub(crate) missed_waits: Average,
    /// The round trip of the status request to each peer, in the current polling round.
    round_trips: Mutex<BTreeMap<NodeId, Duration>>,
    /// The round trips to each member while it was connected.
    round_trip_histograms: Mutex<BTreeMap<NodeId, StageHistogram>>,
    /// How long sampled proposals waited in this node's queue while it was the leader.
    pub(crate) leader_queue: StageHistogram,
}

impl Latency {
    pub(crate) fn new(tuning: &Tuning) -> Self {
        Self { batch_delay: Mutex::new(BatchDelay::new(tuning)), ..Self::default() }
    }

    pub(crate) fn batch_delay(&self) -> MutexGuard<'_, BatchDelay> {
        self.batch_delay.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn late_log(&self) -> MutexGuard<'_, LateLog> {
        self.late_log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn quorum_rtt(&self) -> MutexGuard<'_, QuorumRttAlarm> {
        self.quorum_rtt.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn round_trips(&self) -> MutexGuard<'_, BTreeMap<NodeId, Duration>> {
        self.round_trips.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn round_trip_histograms(&self) -> MutexGuard<'_, BTreeMap<NodeId, StageHistogram>> {
        self.round_trip_histograms.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn slow_commits(&self) -> MutexGuard<'_, SlowCommits> {
        self.slow_commits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records how long a status request to `node` took. A timeout counts too, because it is a
    /// lower bound on the round trip.
    pub(crate) fn record_round_trip(&self, node: NodeId, nanos: u64, error: Option<&io::Error>) {
        if error.is_none_or(|error| error.kind() == io::ErrorKind::TimedOut) {
            self.round_trips().insert(node, Duration::from_nanos(nanos));
        }
    }

    /// Returns the commit latency from which a proposal counts as slow.
    pub(crate) fn slow_threshold(&self, timing: Timing) -> Duration {
        slow_threshold(timing, self.late_log().expected_network_wait())
    }
}
