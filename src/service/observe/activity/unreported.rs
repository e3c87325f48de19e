//! Finds limits that only reports charge, while no gateway sends any. Such a limit denies nothing,
//! and nothing else would tell.

use std::collections::BTreeMap;

use crate::engine::charge::LimitId;
use crate::service::Service;

/// A warning needs this many checks that the limit has allowed.
const CHECKS_MIN: u64 = 50;

/// It also needs this many seconds since the first of them, because a report follows the answer.
const SECONDS_MIN: u64 = 10;

/// While checks go on, the log repeats a warning after this many seconds.
const LOG_EVERY_SECONDS: u64 = 600;

/// The limits that have had checks, but no report.
#[derive(Default)]
pub(super) struct Unreported(BTreeMap<LimitId, Wait>);

/// How long one limit has waited. Times are seconds of uptime.
struct Wait {
    since: u64,
    warning: Option<String>,
    /// The time and the number of checks at the last line of the log.
    logged: Option<(u64, u64)>,
}

impl Unreported {
    /// Reads the counts. Returns the warnings that are due in the log.
    pub(super) fn look(&mut self, service: &Service, now: u64) -> Vec<String> {
        let (loaded, cells) = (service.policy.load(), service.cells());
        let (mut before, mut due) = (core::mem::take(&mut self.0), Vec::new());
        let limits = loaded.policy.api_limits();
        for (api, limit) in limits.filter(|(_, limit)| limit.counts_reports()) {
            let checks = cells.sum(|worker| &worker.limit(limit.id.0).allow);
            let reports = cells.sum(|worker| worker.reports(api.api_number()));
            // A counter shows that the limit is charged, if only through another node.
            if checks == 0 || reports > 0 || service.state.table().keys_of(limit.id) > 0 {
                continue;
            }
            let wait = before.remove(&limit.id).unwrap_or_else(|| Wait::new(now));
            let wait = self.0.entry(limit.id).or_insert(wait);
            if !wait.is_long(checks, now) {
                continue;
            }
            let warning = format!(
                "the limit `{}.{}` counts only reports, but at this node its API has had checks and \
                 no report: unless other nodes get them, it denies nothing; have the gateway report \
                 each answered request with its status (docs/policy.md#reports)",
                api.api(),
                limit.name
            );
            // The windows of a limit have one warning.
            if wait.is_due(checks, now) && !due.contains(&warning) {
                due.push(warning.clone());
            }
            wait.warning = Some(warning);
        }
        due
    }

    /// The warnings that held at the last look.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut all: Vec<_> = self.0.values().filter_map(|wait| wait.warning.clone()).collect();
        all.sort_unstable();
        all.dedup();
        all
    }
}

impl Wait {
    fn new(since: u64) -> Self {
        Self { since, warning: None, logged: None }
    }

    fn is_long(&self, checks: u64, now: u64) -> bool {
        checks >= CHECKS_MIN && now >= self.since + SECONDS_MIN
    }

    /// Whether the log gets a line now.
    fn is_due(&mut self, checks: u64, now: u64) -> bool {
        let is_due =
            self.logged.is_none_or(|(at, then)| now >= at + LOG_EVERY_SECONDS && checks > then);
        if is_due {
            self.logged = Some((now, checks));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_needs_checks_and_time_and_is_repeated_rarely() {
        let logged = |checks: fn(u64) -> u64| {
            let mut wait = Wait::new(0);
            let is_logged =
                |now: &u64| wait.is_long(checks(*now), *now) && wait.is_due(checks(*now), *now);
            (0..1500).filter(is_logged).collect::<Vec<_>>()
        };
        assert_eq!(logged(|now| 1000 * now), [10, 610, 1210]);
        assert_eq!(logged(|now| now / 2), [100, 700, 1300]);
        assert_eq!(logged(|_| 50), [10]);
        assert_eq!(logged(|_| 49), [0; 0]);
    }
}
