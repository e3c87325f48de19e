//! How fast all nodes answer, and by which ways, in the words of the console and of `top`.

use std::collections::BTreeMap;

use tollkeeper_service::observe::activity::{AnswerWay, DurationRange, NodeDetails, RecentAnswers};

use super::bodies::{AnswerReport, NodeRow, WayRow};
use super::words::duration;

impl AnswerReport {
    pub(super) fn new(details: &BTreeMap<u64, NodeDetails>, nodes: &[NodeRow]) -> Self {
        let mut all = RecentAnswers::default();
        for node in details.values() {
            all.merge(&node.answers);
        }

        let leader = nodes.iter().find(|row| row.state == "leader");
        let members = nodes.iter().map(|row| row.node);
        Self {
            p50: all.percentile(50),
            p99: all.percentile(99),
            commit_p50_ns: leader.and_then(|row| details.get(&row.node)?.commit_p50_nanos),
            ways: all.ways.into_iter().map(|(way, checks)| WayRow { way, checks }).collect(),
            without: members.filter(|node| !details.contains_key(node)).collect(),
        }
    }

    /// The median and the 99th percentile in words: `≤ 250 µs`.
    pub fn percentiles(&self) -> [String; 2] {
        [self.p50, self.p99].map(|range| match range {
            Some(DurationRange { at_most_ns: Some(nanos), .. }) => format!("≤ {}", duration(nanos)),
            Some(DurationRange { over_ns, .. }) => format!("> {}", duration(over_ns)),
            None => "–".to_owned(),
        })
    }

    /// Says which nodes the figures lack, if any.
    pub fn caveat(&self) -> Option<String> {
        let nodes: Vec<String> = self.without.iter().map(u64::to_string).collect();
        match &nodes[..] {
            [] => None,
            [node] => Some(format!("without node {node}")),
            _ => Some(format!("without nodes {}", nodes.join(", "))),
        }
    }
}

impl WayRow {
    /// The name of the way for people.
    pub fn title(&self) -> &'static str {
        match self.way {
            AnswerWay::Alone => "by this node",
            AnswerWay::Log => "through the log",
            AnswerWay::Memory => "from memory",
            AnswerWay::TableDenial => "denied at once",
            AnswerWay::Policy => "without a counter",
            AnswerWay::Redis => "Redis limiters",
            AnswerWay::RedisEarly => "early Redis replies",
            AnswerWay::Local => "local answers",
            AnswerWay::Undecided => "no decision",
        }
    }
}
