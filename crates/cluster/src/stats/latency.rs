//! How long the log and the other nodes take, as this node sees it.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::stats::late_log::{Average, LateLog};
use crate::stats::quorum_rtt::QuorumRttAlarm;
use crate::stats::slow_commits::{SlowCommits, slow_threshold};
use crate::timing::Timing;
use crate::timing::batch_delay::BatchDelay;
use crate::timing::tuning::Tuning;
use crate::types::NodeId;

/// The measurements behind the pace of entries, and behind the alarms about a slow log.
#[derive(Default)]
pub(crate) struct Latency {
    /// How quick this node's entries have been.
    batch_delay: Mutex<BatchDelay>,
    /// Whether this node's entries or proposals have lately been slow.
    slow_commits: Mutex<SlowCommits>,
    /// Whether the log has lately been later than this node's callers.
    late_log: Mutex<LateLog>,
    quorum_rtt: Mutex<QuorumRttAlarm>,
    /// How long the callers could wait that were answered without the log.
    pub(crate) missed_waits: Average,
    /// How long the other nodes took to tell their status, in this round.
    round_trips: Mutex<BTreeMap<NodeId, Duration>>,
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

    pub(crate) fn slow_commits(&self) -> MutexGuard<'_, SlowCommits> {
        self.slow_commits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes how long a request for a node's status took. After a timeout, the node is at least
    /// that far away.
    pub(crate) fn record_round_trip(&self, node: NodeId, nanos: u64, error: Option<&io::Error>) {
        if error.is_none_or(|error| error.kind() == io::ErrorKind::TimedOut) {
            self.round_trips().insert(node, Duration::from_nanos(nanos));
        }
    }

    /// From how long on a wait for the log counts as slow.
    pub(crate) fn slow_threshold(&self, timing: Timing) -> Duration {
        slow_threshold(timing, self.late_log().expected_network_wait())
    }
}
