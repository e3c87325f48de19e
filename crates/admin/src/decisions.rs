//! Aggregates and formats the latency and decision paths of recent checks.

use std::collections::BTreeMap;

use tollkeeper_service::observe::activity::{
    DecisionPathLabel, DurationRange, NodeDetails, RecentDecisions,
};

use super::bodies::{DecisionPathRow, DecisionReport, NodeRow};
use super::humanize::{duration, excluded_nodes};

impl DecisionReport {
    pub(super) fn new(details: &BTreeMap<u64, NodeDetails>, nodes: &[NodeRow]) -> Self {
        let mut all = RecentDecisions::default();
        for node in details.values() {
            all.merge(&node.answers);
        }

        let leader = nodes.iter().find(|row| row.state == "leader");
        let members = nodes.iter().map(|row| row.node);
        Self {
            p50: all.percentile(50),
            p99: all.percentile(99),
            commit_p50_ns: leader.and_then(|row| details.get(&row.node)?.commit_p50_nanos),
            ways: all
                .ways
                .into_iter()
                .map(|(path, checks)| DecisionPathRow { way: path, checks })
                .collect(),
            without: members.filter(|node| !details.contains_key(node)).collect(),
        }
    }

    /// Formats the median and the 99th percentile as bounds of their histogram buckets.
    pub fn percentiles(&self) -> [String; 2] {
        [self.p50, self.p99].map(|range| match range {
            Some(DurationRange { at_most_ns: Some(nanos), .. }) => format!("≤ {}", duration(nanos)),
            Some(DurationRange { over_ns, .. }) => format!("> {}", duration(over_ns)),
            None => "–".to_owned(),
        })
    }

    /// Names the nodes whose checks are not included, if any.
    pub fn caveat(&self) -> Option<String> {
        excluded_nodes(&self.without)
    }
}

impl DecisionPathRow {
    pub fn title(&self) -> &'static str {
        match self.way {
            DecisionPathLabel::Alone => "standalone",
            DecisionPathLabel::Log => "Raft log",
            DecisionPathLabel::Memory => "quota shares",
            DecisionPathLabel::TableDenial => "denied immediately",
            DecisionPathLabel::Policy => "no counter",
            DecisionPathLabel::Redis => "Redis limiters",
            DecisionPathLabel::RedisEarly => "early Redis replies",
            DecisionPathLabel::Local => "local fallback",
            DecisionPathLabel::Undecided => "no decision",
        }
    }
}
