//! Judges a policy as release 0.6.0 does, for servers that sample no keys: by each API's share of
//! failed requests, whether or not the change touches the API.

use std::collections::{BTreeMap, BTreeSet};

use crate::admin::bodies::{PolicyTrafficReport, TrafficCounts};

use super::finding::{Finding, judge_requests, worst};
use super::judgement::judge_traffic;
use super::scope::Scope;

/// The traffic of all nodes.
#[derive(Default)]
pub(super) struct ObservedTraffic {
    /// The minute before the change.
    baseline: TrafficCounts,
    /// The traffic under the watched policy.
    pub(super) sum: TrafficCounts,
    /// Each node's cumulative counts in its last report.
    last_totals: BTreeMap<u64, TrafficCounts>,
    /// The nodes that were missing from the last report.
    pub(super) missing_nodes: BTreeSet<u64>,
}

impl ObservedTraffic {
    /// Takes the baseline from a report from before the change.
    pub(super) fn new(before: &PolicyTrafficReport) -> Self {
        let mut baseline = TrafficCounts::default();
        for traffic in before.nodes.values() {
            baseline.merge(&traffic.recent);
        }
        Self { baseline, ..Self::default() }
    }

    pub(super) fn add(&mut self, report: PolicyTrafficReport, version: &str) {
        self.missing_nodes = report.unresponsive.into_iter().collect();
        for (node, traffic) in report.nodes {
            // A lagging node still decides by the old policy.
            if traffic.version != version {
                self.missing_nodes.insert(node);
                continue;
            }
            let last = self.last_totals.get(&node);
            self.sum.merge(&last.map_or(traffic.recent, |last| traffic.total.since(last)));
            self.last_totals.insert(node, traffic.total);
        }
    }

    pub(super) fn judge(&self, scope: &Scope) -> Option<Finding> {
        let apis = self.sum.apis.iter().filter_map(|(api, after)| {
            let before = self.baseline.apis.get(api).copied().unwrap_or_default();
            judge_requests(&format!("denials and errors of `{api}`"), Some(before), *after)
        });
        worst(apis.chain(judge_traffic(scope, Some(&self.baseline), &self.sum)))
    }
}

#[cfg(test)]
mod tests {
    use crate::admin::bodies::{PolicyTraffic, RequestCounts};
    use crate::cli::policy::watch::tests::compile;

    use super::*;

    /// Builds counts from the name, the failed requests and all requests of each API or protocol.
    fn counts(rows: &[(&str, u64, u64)]) -> TrafficCounts {
        let mut counts = TrafficCounts::default();
        for &(name, failed, requests) in rows {
            let is_protocol = ["http", "binary", "admin"].contains(&name);
            let group = if is_protocol { &mut counts.protocols } else { &mut counts.apis };
            group.insert(name.to_owned(), RequestCounts { requests, failed });
        }
        counts
    }

    fn verdict(before: &[(&str, u64, u64)], after: &[(&str, u64, u64)]) -> &'static str {
        let [old, new] =
            [1, 2].map(|quota| compile(&format!("api.shop.limit.l.fixed = '{quota}/s'")));
        let traffic =
            ObservedTraffic { baseline: counts(before), sum: counts(after), ..Default::default() };
        match traffic.judge(&Scope::new(&old, &new)) {
            None => "passed",
            Some(Finding::Harm(_)) => "failed",
            Some(Finding::Doubt(_)) => "inconclusive",
        }
    }

    #[test]
    fn only_a_rise_beyond_the_threshold_and_beyond_chance_fails() {
        let shop = |failed, requests| [("shop", failed, requests)];
        assert_eq!(verdict(&shop(4000, 10_000), &shop(4500, 10_000)), "passed");
        assert_eq!(verdict(&shop(4000, 10_000), &shop(4510, 10_000)), "failed");
        assert_eq!(verdict(&shop(40, 100), &shop(50, 100)), "inconclusive");
        assert_eq!(verdict(&shop(100, 100), &shop(0, 100)), "passed");
        assert_eq!(verdict(&shop(0, 100), &shop(19, 19)), "inconclusive");
        assert_eq!(verdict(&shop(0, 100), &shop(20, 20)), "failed");
        assert_eq!(verdict(&[], &shop(20, 20)), "failed");
        assert_eq!(verdict(&[], &shop(0, 20)), "passed");
        assert_eq!(verdict(&[], &[]), "inconclusive");
    }

    #[test]
    fn a_busy_api_hides_neither_a_broken_nor_an_idle_one() {
        let busy = ("busy", 0, 1_000_000);
        assert_eq!(verdict(&[busy], &[busy, ("shop", 30, 30)]), "failed");
        assert_eq!(verdict(&[busy], &[busy, ("shop", 0, 3)]), "inconclusive");
    }

    #[test]
    fn errors_without_a_check_count_unless_they_may_be_stale_handles() {
        let shop = ("shop", 0, 50);
        assert_eq!(verdict(&[shop], &[shop, ("http", 50, 100)]), "failed");
        assert_eq!(verdict(&[shop], &[shop, ("binary", 50, 100)]), "passed");
        assert_eq!(verdict(&[shop], &[shop, ("admin", 50, 100)]), "passed");
    }

    #[test]
    fn traffic_is_summed_only_under_the_new_policy_and_across_a_restart() {
        let mut observed = ObservedTraffic::default();
        for (version, total, recent) in
            [("old", 90, 90), ("new", 100, 4), ("new", 110, 14), ("new", 2, 2), ("new", 9, 9)]
        {
            let traffic = PolicyTraffic {
                version: version.to_owned(),
                total: counts(&[("shop", 0, total)]),
                recent: counts(&[("shop", 0, recent)]),
                ..PolicyTraffic::default()
            };
            let nodes = BTreeMap::from([(1, traffic)]);
            observed.add(PolicyTrafficReport { sequence: 2, nodes, unresponsive: vec![3] }, "new");
        }
        assert_eq!(observed.sum, counts(&[("shop", 0, 4 + 10 + 7)]));
        assert_eq!(observed.missing_nodes, BTreeSet::from([3]));
    }
}
