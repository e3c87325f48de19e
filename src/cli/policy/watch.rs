//! Judges a new policy by the traffic that follows it, for `tollkeeper policy apply --watch`.
//!
//! A healthy policy denies requests too, so the share of failed requests is compared with the
//! *baseline*: the share during the minute before the change. Each API and each protocol is
//! compared separately, so that a busy API does not hide a broken one.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::Duration;

use crate::admin::bodies::{PolicyTrafficReport, RequestCounts, TrafficCounts};
use crate::cli::http::{AdminClient, AdminError};
use crate::cli::text::duration;
use crate::clock::SystemClock;

use super::output::print_warning;
use super::preview::Preview;

/// The tolerated rise in the share of failed requests, in percentage points.
const RISE_POINTS_MAX: f64 = 5.0;

/// Fewer requests than this are not judged.
const REQUESTS_MIN: u64 = 20;

/// A rise of fewer standard errors than this may be chance (a two-proportion z-test).
const STANDARD_ERRORS_MIN: f64 = 3.0;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long to collect traffic before the first verdict, so that one burst does not decide.
const FIRST_VERDICT_AFTER: Duration = Duration::from_secs(2);

/// How many times the last poll is retried if the server does not respond.
const FINAL_RETRIES_MAX: usize = 6;

pub(super) struct Watch {
    duration: Duration,
    baseline: TrafficCounts,
    /// The APIs that need enough checks for the policy to pass.
    changed_apis: Vec<String>,
    /// A binary client gets a harmless error for each stale handle, and an operator gets one for
    /// each mistake. Errors on their ports are judged only if the policy removes an API or a class.
    judges_all_ports: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum WatchOutcome {
    /// The failures did not rise. Has a summary of the traffic.
    Passed(String),
    /// The failures rose. Has the evidence.
    Failed(String),
    /// There was too little traffic. Has the details.
    Inconclusive(String),
    /// Another change replaced the policy.
    Superseded,
    /// The server stopped responding.
    Unobserved,
}

/// The traffic of all nodes under the watched policy.
#[derive(Default)]
struct ObservedTraffic {
    sum: TrafficCounts,
    /// Each node's cumulative counts in its last report.
    last_totals: BTreeMap<u64, TrafficCounts>,
    /// The nodes that were missing from the last report.
    missing_nodes: BTreeSet<u64>,
}

pub(super) fn read_traffic(node: &AdminClient) -> Result<PolicyTrafficReport, AdminError> {
    Ok(node.get("/v1/policy/traffic")?.0)
}

impl Watch {
    /// Takes the baseline from `before`, a report from before the change.
    pub(super) fn new(
        duration: Duration,
        before: &PolicyTrafficReport,
        preview: &Preview<'_>,
    ) -> Self {
        let mut baseline = TrafficCounts::default();
        for traffic in before.nodes.values() {
            baseline.merge(&traffic.recent);
        }
        let changed_apis = preview.changed_apis();
        Self { duration, baseline, changed_apis, judges_all_ports: preview.removes_handles() }
    }

    pub(super) fn announcement(&self) -> String {
        format!(
            "watching for {}, to roll back if the share of denials or errors rises by more than \
             {RISE_POINTS_MAX} percentage points; if you stop this command, the policy stays",
            duration(self.duration.as_nanos().try_into().unwrap_or(u64::MAX))
        )
    }

    /// Watches the policy with this version and sequence number until it fails or the time is up.
    pub(super) fn run(&self, node: &AdminClient, version: &str, sequence: u64) -> WatchOutcome {
        let started_nanos = SystemClock::raw();
        let elapsed = || Duration::from_nanos(SystemClock::raw().saturating_sub(started_nanos));
        let mut observed = ObservedTraffic::default();
        let mut final_retries = 0;
        loop {
            let polled_at = elapsed();
            let is_over = polled_at >= self.duration;
            match read_traffic(node) {
                Ok(report) if report.sequence > sequence => return WatchOutcome::Superseded,
                Ok(report) => {
                    observed.add(report, version);
                    let outcome = self.judge(&observed.sum);
                    let has_failed = matches!(outcome, WatchOutcome::Failed(_));
                    if is_over || has_failed && polled_at >= FIRST_VERDICT_AFTER {
                        observed.warn_of_missing_nodes();
                        return outcome;
                    }
                }
                Err(error) if is_over && final_retries == FINAL_RETRIES_MAX => {
                    error.print(node);
                    return WatchOutcome::Unobserved;
                }
                // The counts are cumulative, so the next report makes up for this one.
                Err(_) => {
                    final_retries += usize::from(is_over);
                    node.admin.deselect();
                }
            }
            sleep(POLL_INTERVAL);
        }
    }

    fn judge(&self, observed: &TrafficCounts) -> WatchOutcome {
        let apis = observed.apis.iter().map(|(api, after)| {
            (format!("denials and errors of `{api}`"), self.baseline.apis.get(api), *after)
        });
        let is_judged = |name: &str| self.judges_all_ports || !matches!(name, "binary" | "admin");
        let protocols = observed.protocols.iter().filter(|(name, _)| is_judged(name));
        let protocols = protocols.map(|(name, after)| {
            (format!("errors of the {name} protocol"), self.baseline.protocols.get(name), *after)
        });

        let mut doubt = None;
        for (subject, before, after) in apis.chain(protocols) {
            let before = before.copied().unwrap_or_default();
            if percent_failed(after) - percent_failed(before) <= RISE_POINTS_MAX {
                continue;
            }
            let rise =
                format!("{subject} rose from {} to {}", share_text(before), share_text(after));
            if is_significant(before, after) {
                return WatchOutcome::Failed(rise);
            }
            doubt.get_or_insert(rise);
        }

        let checks_of = |api: &String| observed.apis.get(api).map_or(0, |counts| counts.requests);
        let checks = observed.apis.keys().map(checks_of).fold(0, u64::saturating_add);
        let too_few = |subject: &str, checks| {
            format!("{subject} had {checks} of the {REQUESTS_MIN} checks that a verdict needs")
        };
        let idle_api = self.changed_apis.iter().find(|api| checks_of(api) < REQUESTS_MIN);
        let doubt = doubt
            .or_else(|| idle_api.map(|api| too_few(&format!("`{api}`"), checks_of(api))))
            .or_else(|| (checks < REQUESTS_MIN).then(|| too_few("the policy", checks)));
        doubt.map_or_else(
            || WatchOutcome::Passed(format!("{checks} checks stayed within the threshold")),
            WatchOutcome::Inconclusive,
        )
    }
}

impl ObservedTraffic {
    fn add(&mut self, report: PolicyTrafficReport, version: &str) {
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

    fn warn_of_missing_nodes(&self) {
        for node in &self.missing_nodes {
            print_warning(&format!(
                "node {node} does not respond or does not have the policy yet, so the verdict may \
                 lack its traffic"
            ));
        }
    }
}

/// Returns 0 without requests, so a missing baseline counts as one without failures.
fn percent_failed(counts: RequestCounts) -> f64 {
    100.0 * counts.failed.min(counts.requests) as f64 / counts.requests.max(1) as f64
}

fn share_text(counts: RequestCounts) -> String {
    format!("{:.0}% of {} requests", percent_failed(counts), counts.requests)
}

/// Returns whether the rise from `before` to `after` is too large to be chance.
fn is_significant(before: RequestCounts, after: RequestCounts) -> bool {
    let pooled = percent_failed(RequestCounts {
        requests: before.requests.saturating_add(after.requests),
        failed: before.failed.saturating_add(after.failed),
    });
    let sizes = [before.requests, after.requests].into_iter().filter(|requests| *requests > 0);
    let variance = pooled * (100.0 - pooled) * sizes.map(|size| 1.0 / size as f64).sum::<f64>();
    after.requests >= REQUESTS_MIN
        && percent_failed(after) - percent_failed(before) >= STANDARD_ERRORS_MIN * variance.sqrt()
}

#[cfg(test)]
mod tests {
    use crate::admin::bodies::PolicyTraffic;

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
        let watch = Watch {
            duration: Duration::ZERO,
            baseline: counts(before),
            changed_apis: vec!["shop".to_owned()],
            judges_all_ports: false,
        };
        match watch.judge(&counts(after)) {
            WatchOutcome::Passed(_) => "passed",
            WatchOutcome::Failed(_) => "failed",
            _ => "inconclusive",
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
