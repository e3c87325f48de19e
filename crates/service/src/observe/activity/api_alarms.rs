//! Finds APIs whose limits deny nothing, because of the gateway or an override. Their checks all
//! succeed, so nothing else would tell.
//!
//! An alarm needs an unusually long [`Streak`] of checks that match no limit, or whose result the
//! gateway does not report. For example, after 1,000 checks with 100 reports the usual streak is
//! 10, so an alarm needs a streak of 200 checks that has lasted a minute.

use std::collections::BTreeMap;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::kinds::UNLIMITED;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_platform::metrics::cells::{Cells, OutcomeLabel};
use tollkeeper_policy::{FindingKind, Handle, Limit, Mode, Override, Overrides};

use crate::Service;

/// An alarm needs this many checks in a row that match no limit, or that no report follows.
const CHECKS_MIN: u64 = 50;

/// The streak must also be this many times as long as the API's usual streak between two matches or
/// reports. An API may limit only one rare route, and a gateway may report only failures.
const TYPICAL_STREAK_FACTOR: u64 = 20;

/// A few matches or reports say little about the usual streak. After only one, the usual streak is
/// taken to be this many times as long as it was.
const MARGIN_MAX: u64 = 5;

/// The streak must have lasted this many seconds, because a report follows the answer.
const SECONDS_MIN: u64 = 10;

/// Replaces [`SECONDS_MIN`] if the API has had matches or reports before.
const SECONDS_MIN_AFTER_MATCH: u64 = 60;

/// An alarm about checks ends if there are none for this many seconds.
const IDLE_SECONDS_MAX: u64 = 600;

/// While an alarm lasts, the log repeats it after this many seconds.
const LOG_INTERVAL_SECONDS: u64 = 600;

/// Why an API, or one of its limits, does not limit as it should.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ApiAlarm {
    /// Its requests match no limit.
    Unmatched,
    /// Overrides have switched off its limits for all keys.
    SwitchedOff,
    /// A limit waits for reports, and none come.
    NoReports,
    /// A limit does not charge the costs that a gateway sends after the response.
    DroppedCosts,
    /// See [`FindingKind::NoAttribute`].
    NoAttribute,
    /// See [`FindingKind::ProxyAsClient`].
    ProxyAsClient,
}

impl ApiAlarm {
    /// In the order in which the console lists them.
    pub const ALL: [Self; 6] = [
        Self::Unmatched,
        Self::SwitchedOff,
        Self::NoReports,
        Self::DroppedCosts,
        Self::NoAttribute,
        Self::ProxyAsClient,
    ];

    /// The value of the label in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unmatched => "unmatched",
            Self::SwitchedOff => "switched_off",
            Self::NoReports => "no_reports",
            Self::DroppedCosts => "dropped_costs",
            Self::NoAttribute => "no_attribute",
            Self::ProxyAsClient => "proxy_as_client",
        }
    }
}

/// An alarm, and the number of its API.
type AlarmKey = (ApiAlarm, usize);

/// The alarms of all APIs. Times are seconds of uptime.
#[derive(Default)]
pub(super) struct ApiAlarms {
    /// Streaks of checks without a match, by the number of the API.
    unmatched: BTreeMap<usize, Streak>,
    unreported: BTreeMap<LimitId, Streak>,
    /// The sentences of the raised alarms, each with the time at which it was last logged.
    raised: BTreeMap<AlarmKey, BTreeMap<String, u64>>,
}

/// The checks since the last sign that all is well: a match, or a report.
#[derive(Default)]
struct Streak {
    /// How many matches or reports there have been.
    matches: u64,
    /// The count of checks at the last sign.
    checks_at_last_match: u64,
    /// The count of checks when the counts were last read.
    checks: u64,
    /// The times of the streak's first and last check.
    first_at: Option<u64>,
    last_at: u64,
}

impl ApiAlarms {
    /// Reads the counts. Returns the sentences that are due in the log.
    pub(super) fn update(&mut self, service: &Service, now: u64) -> Vec<String> {
        let before = core::mem::take(&mut self.raised);
        let mut due = Vec::new();
        let loaded = service.policy.load();
        let dropping = service.observe.activity.dropped_costs.expire_and_list(now);

        for api in loaded.policy.handles().iter().filter(|handle| handle.class().is_none()) {
            let off = switched_off(api, loaded.overrides().compiled(), service.now().utc);
            let unmatched = self.unmatched(service.cells(), api, off.is_some(), now);
            let unreported = self.unreported(service, api, now);
            let dropped = dropped_costs(api, &dropping);
            let findings = service.sampler().findings(&loaded.policy, api);
            let sentences_of = |kind: FindingKind| {
                let matching = findings.iter().filter(|finding| finding.kind == kind);
                matching.map(|finding| finding.message.clone()).collect()
            };
            let found = [
                (ApiAlarm::Unmatched, Vec::from_iter(unmatched)),
                (ApiAlarm::SwitchedOff, Vec::from_iter(off)),
                (ApiAlarm::NoReports, unreported),
                (ApiAlarm::DroppedCosts, dropped),
                (ApiAlarm::NoAttribute, sentences_of(FindingKind::NoAttribute)),
                (ApiAlarm::ProxyAsClient, sentences_of(FindingKind::ProxyAsClient)),
            ];

            for (alarm, sentences) in found {
                let key = (alarm, api.api_number());
                for sentence in sentences {
                    let logged_at = before.get(&key).and_then(|logged| logged.get(&sentence));
                    let logged_at =
                        logged_at.filter(|at| now < *at + LOG_INTERVAL_SECONDS).copied();
                    if logged_at.is_none() {
                        due.push(sentence.clone());
                    }
                    self.raised.entry(key).or_default().insert(sentence, logged_at.unwrap_or(now));
                }
            }
        }
        due
    }

    /// Whether an alarm was raised at the last update.
    pub(super) fn is_raised(&self, alarm: ApiAlarm, api: usize) -> bool {
        self.raised.contains_key(&(alarm, api))
    }

    /// The sentences of the alarms that were raised at the last update.
    pub(super) fn messages(&self) -> impl Iterator<Item = String> {
        self.raised.values().flat_map(BTreeMap::keys).cloned()
    }

    fn unmatched(&mut self, cells: &Cells, api: &Handle, is_off: bool, now: u64) -> Option<String> {
        let checks = cells.checks(api.api_number(), OutcomeLabel::Unmatched);
        if checks == 0 || api.limits().is_empty() {
            return None;
        }

        // The API's own counts would not do: they include the probes that a rule lets pass.
        let matches = api.limits().iter().map(|Limit { id: LimitId(id), .. }| {
            cells.sum(|worker| &worker.limit(*id).allow)
                + cells.sum(|worker| &worker.limit(*id).deny)
                + cells.sum(|worker| &worker.limit(*id).shadow_deny)
        });

        let streak = self.unmatched.entry(api.api_number()).or_default();
        if is_off {
            // A limit that is off matches nothing, which is not the gateway's fault.
            *streak = Streak {
                matches: streak.matches,
                checks_at_last_match: checks,
                checks,
                ..Streak::default()
            };
        }

        streak.observe(checks, matches.sum(), now).then(|| {
            format!(
                "requests to `{}` match no limit, so they all pass: give `tollkeeper explain` the \
                 method and the path that the gateway sends",
                api.api()
            )
        })
    }

    fn unreported(&mut self, service: &Service, api: &Handle, now: u64) -> Vec<String> {
        let cells = service.cells();
        let mut sentences = Vec::new();
        for limit in api.limits() {
            if !limit.charging.counts_reports() && !limit.charging.is_cleared_by_reports() {
                continue;
            }

            let checks = cells.sum(|worker| &worker.limit(limit.id.0).allow);
            let reports = cells.sum(|worker| worker.reports(api.api_number()));
            // A counter shows that the limit is charged, if only through another node.
            let is_charged_elsewhere = reports == 0 && service.state.table().keys_of(limit.id) > 0;
            let streak = self.unreported.entry(limit.id).or_default();

            let (needs, harm) = if limit.charging.counts_reports() {
                ("counts only", "denies nothing")
            } else {
                ("is cleared by", "counts good attempts too")
            };

            let is_reported_elsewhere = is_charged_elsewhere && limit.charging.counts_reports();
            if streak.observe(checks, reports, now) && !is_reported_elsewhere {
                sentences.push(format!(
                    "the limit `{}.{}` {needs} reports, but at this node its API has had checks \
                     and no report: unless other nodes get them, it {harm}; have the gateway \
                     report each answered request with its status (docs/guides/reports.md)",
                    api.api(),
                    limit.name
                ));
            }
        }

        // The windows of a limit have one sentence.
        sentences.dedup();
        sentences
    }
}

impl Streak {
    /// Notes the counts since the start. Returns whether the streak is reason for an alarm.
    fn observe(&mut self, checks: u64, matches: u64, now: u64) -> bool {
        // A count falls when its number passes to another name.
        if matches != self.matches || checks < self.checks {
            *self = Self { matches, checks_at_last_match: checks, checks, ..Self::default() };
        } else if checks != self.checks {
            self.checks = checks;
            self.first_at.get_or_insert(now);
            self.last_at = now;
        }

        // The margin falls from `MARGIN_MAX` to 1 as matches or reports (`signs`) add up.
        let margin = (MARGIN_MAX / matches.max(1)).max(1);
        let usual = (self.checks_at_last_match / matches.max(1)).saturating_mul(margin);
        let checks_min = CHECKS_MIN.max(usual.saturating_mul(TYPICAL_STREAK_FACTOR));
        let seconds_min = if matches == 0 { SECONDS_MIN } else { SECONDS_MIN_AFTER_MATCH };
        checks.saturating_sub(self.checks_at_last_match) >= checks_min
            && self.first_at.is_some_and(|at| now >= at + seconds_min)
            && now < self.last_at + IDLE_SECONDS_MAX
    }
}

/// The sentences for the limits of an API that are among those `dropping` costs.
fn dropped_costs(api: &Handle, dropping: &[LimitId]) -> Vec<String> {
    let mut sentences = Vec::new();
    for limit in api.limits() {
        // A new policy may have brought the remedy.
        if !dropping.contains(&limit.id) || limit.charging.is_retroactive() {
            continue;
        }
        let target = if limit.chain.is_in_chain() { "its chain `split = true` and" } else { "it" };
        sentences.push(format!(
            "the limit `{}.{}` drops costs that do not fit, and then lets the same subject pass at \
             cost 0 or 1: if the gateway sends tokens after the response, the limit does not hold; \
             give {target} `charge = \"debt\"` (docs/guides/envoy-migration.md)",
            api.api(),
            limit.name
        ));
    }
    // The windows of a limit have one sentence.
    sentences.dedup();
    sentences
}

/// The sentence for an API that has limits which can deny, but none with its overrides for all
/// keys.
fn switched_off(api: &Handle, overrides: &Overrides, now: UtcTime) -> Option<String> {
    // A request reaches the later links of a chain only if the first would deny it.
    let limits = || api.limits().iter().filter(|limit| !limit.chain.is_fallback);
    let is_off = limits().any(|limit| can_deny(limit, None))
        && !limits().any(|limit| can_deny(limit, overrides.find_for_all(limit.id, now)));

    is_off.then(|| {
        format!(
            "overrides have switched off all limits of `{}`, so they deny nothing: `tollkeeper \
             override list` says who set them, and until when",
            api.api()
        )
    })
}

/// Whether a limit can deny a request, with this override or without one.
fn can_deny(limit: &Limit, overridden: Option<Override>) -> bool {
    let Override { quota, mode, .. } = overridden.unwrap_or_default();
    let is_unlimited =
        quota.or(limit.capacity.common_quota()).is_some_and(|quota| quota.limit() == UNLIMITED);
    mode.unwrap_or(limit.mode) == Mode::Enforce && !is_unlimited
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first and the last second with an alarm, given the counts of checks and signs at each.
    fn alarm(counts: fn(u64) -> [u64; 2]) -> Option<[u64; 2]> {
        let mut streak = Streak::default();
        let is_raised = |now: &u64| streak.observe(counts(*now)[0], counts(*now)[1], *now);
        let raised: Vec<u64> = (0..2000).filter(is_raised).collect();
        Some([*raised.first()?, *raised.last()?])
    }

    #[test]
    fn an_alarm_needs_checks_and_time() {
        assert_eq!(alarm(|now| [1000 * now, 0]), Some([11, 1999]));
        assert_eq!(alarm(|now| [now / 2, 0]), Some([100, 1999]));
        assert_eq!(alarm(|_| [49, 0]), None);
    }

    #[test]
    fn an_alarm_ends_with_a_sign_or_with_the_checks() {
        assert_eq!(alarm(|now| [100 * now, now.saturating_sub(30)]), Some([11, 30]));
        assert_eq!(alarm(|_| [50, 0]), Some([10, 599]));
    }

    #[test]
    fn signs_that_stop_raise_the_alarm_but_rare_ones_do_not() {
        assert_eq!(alarm(|now| [100 * now, 100 * now.min(500)]), Some([561, 1999]));
        assert_eq!(alarm(|now| [100 * now, (now + 195) / 200]), None);
    }
}
