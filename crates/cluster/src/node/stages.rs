//! Reports how long the stages of replication take on this node, so that an operator can tell a
//! slow disk from a slow link or an overloaded node.

use std::collections::BTreeMap;

use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::metrics::stage_histogram::StageCounts;

use crate::types::NodeId;

use super::ClusterNode;

/// The durations of each stage since the process started.
pub struct StageTimes {
    /// From submitting a proposal to forwarding it to the leader, which may be this node.
    pub local_queue: StageCounts,
    /// From the leader's accepting a proposal to putting it into an entry.
    pub leader_queue: StageCounts,
    pub fsync: StageCounts,
    /// How long the current sync has taken so far, or 0 between syncs.
    pub unfinished_fsync_nanos: u64,
    pub round_trips: BTreeMap<NodeId, StageCounts>,
}

impl StageTimes {
    pub fn collect(node: &ClusterNode) -> Self {
        let syncs = node.log.log.sync_times();
        let round_trips = node.stats.latency.round_trip_histograms();
        Self {
            local_queue: node.proposals.queue_waits.counts(),
            leader_queue: node.stats.latency.leader_queue.counts(),
            fsync: syncs.counts(),
            unfinished_fsync_nanos: syncs.unfinished_nanos(SystemClock::raw()),
            round_trips: round_trips.iter().map(|(node, times)| (*node, times.counts())).collect(),
        }
    }
}
