//! Merges the nodes' stages of replication, and names the stage that dominates latency. No I/O.

use std::collections::BTreeMap;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_service::observe::activity::{HISTORY_SECONDS, Stage, StageLatency};

use super::bodies::{NodeRow, StageKind, StageReport, StageRow};
use super::humanize::{duration, excluded_nodes};

const _: () = assert!(HISTORY_SECONDS == 3 * 60, "`StageReport::PERIODS` names this period");

/// A request queues until earlier entries are committed, so a slow disk or link also lengthens the
/// queue. Queueing dominates only if it takes this many times as long as any other stage.
const QUEUE_FACTOR: u64 = 3;

impl StageReport {
    /// The periods of [`StageRow::durations`].
    pub const PERIODS: [&str; 2] = ["Last 10 s", "Last 3 min"];

    pub(super) fn new(stages: &BTreeMap<u64, Vec<StageLatency>>, nodes: &[NodeRow]) -> Self {
        let mut merged = BTreeMap::new();
        for (node, latencies) in stages {
            for row in latencies.iter().map(|latency| StageRow::new(*node, latency)) {
                merged
                    .entry((row.stage, row.node, row.peer))
                    .and_modify(|known: &mut StageRow| known.merge(row))
                    .or_insert(row);
            }
        }

        let mut rows: Vec<_> = merged.into_values().collect();
        rows.cold_sort_by_key(|row| core::cmp::Reverse((row.recent_ns, row.average_ns)));
        let members = nodes.iter().map(|row| row.node);
        Self {
            dominant_recent: dominant(&rows, |row| row.recent_ns),
            dominant: dominant(&rows, |row| Some(row.average_ns)),
            rows,
            without: members.filter(|node| !stages.contains_key(node)).collect(),
        }
    }

    /// Describes the dominant stage of each period, such as `last 10 s: fsync on node 2 (40 ms)`.
    pub fn dominant_texts(&self) -> Vec<String> {
        let rows = [self.dominant_recent, self.dominant].into_iter().enumerate();
        let texts = rows.filter_map(|(period, row)| {
            let row = row?;
            let name = Self::PERIODS[period].to_lowercase();
            Some(format!("{name}: {} ({})", row.title(), row.durations()[period]))
        });
        texts.collect()
    }

    /// Names the nodes whose stages are not included, if any.
    pub fn caveat(&self) -> Option<String> {
        excluded_nodes(&self.without)
    }
}

fn dominant(rows: &[StageRow], nanos: fn(&StageRow) -> Option<u64>) -> Option<StageRow> {
    let weighted = rows.iter().filter_map(|row| {
        let divisor = if row.stage == StageKind::Queue { QUEUE_FACTOR } else { 1 };
        Some((nanos(row)? / divisor, *row))
    });
    weighted.max_by_key(|(nanos, _)| *nanos).map(|(_, row)| row)
}

impl StageRow {
    fn new(node: u64, latency: &StageLatency) -> Self {
        let (stage, node, peer) = match latency.stage {
            Stage::LocalQueue | Stage::LeaderQueue => (StageKind::Queue, node, None),
            Stage::Fsync => (StageKind::Fsync, node, None),
            Stage::RoundTrip(peer) => (StageKind::RoundTrip, node.min(peer), Some(node.max(peer))),
        };
        let StageLatency { recent_nanos: recent_ns, average_nanos: average_ns, .. } = *latency;
        Self { stage, node, peer, recent_ns, average_ns }
    }

    /// Adds the leader's second queue, or the round trip as the other end has measured it.
    fn merge(&mut self, other: Self) {
        let combine = if self.stage == StageKind::Queue { u64::saturating_add } else { u64::max };
        self.recent_ns = self.recent_ns.into_iter().chain(other.recent_ns).reduce(combine);
        self.average_ns = combine(self.average_ns, other.average_ns);
    }

    pub fn title(&self) -> String {
        let node = self.node;
        match self.stage {
            StageKind::Queue => format!("queueing on node {node}"),
            StageKind::Fsync => format!("fsync on node {node}"),
            StageKind::RoundTrip => {
                format!("round trip between nodes {node} and {}", self.peer.unwrap_or_default())
            }
        }
    }

    /// Formats the averages over [`StageReport::PERIODS`].
    pub fn durations(&self) -> [String; 2] {
        [self.recent_ns.map_or("–".to_owned(), duration), duration(self.average_ns)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each stage has its node, and its recent and its long average in milliseconds.
    fn dominant_texts(stages: &[(u64, Stage, u64, u64)]) -> Vec<String> {
        let mut nodes = BTreeMap::<u64, Vec<StageLatency>>::new();
        for &(node, stage, recent, average) in stages {
            nodes.entry(node).or_default().push(StageLatency {
                stage,
                recent_nanos: Some(recent * 1_000_000),
                average_nanos: average * 1_000_000,
            });
        }
        StageReport::new(&nodes, &[]).dominant_texts()
    }

    #[test]
    fn an_earlier_fault_does_not_hide_the_current_one() {
        let stages = [
            (2, Stage::Fsync, 1, 30),
            (1, Stage::RoundTrip(3), 79, 5),
            (3, Stage::RoundTrip(1), 80, 5),
        ];
        assert_eq!(
            dominant_texts(&stages),
            [
                "last 10 s: round trip between nodes 1 and 3 (80 ms)",
                "last 3 min: fsync on node 2 (30 ms)"
            ]
        );
    }

    #[test]
    fn queueing_dominates_only_if_no_other_stage_explains_it() {
        let stages = [
            (1, Stage::LocalQueue, 10, 10),
            (1, Stage::LeaderQueue, 50, 50),
            (1, Stage::Fsync, 40, 2),
        ];
        assert_eq!(
            dominant_texts(&stages),
            ["last 10 s: fsync on node 1 (40 ms)", "last 3 min: queueing on node 1 (60 ms)"]
        );
    }
}
