//! Alarms for APIs whose limits are silently ineffective.
//!
//! A valid policy can deny nothing because of the gateway or an override. No check fails, so the
//! mistake shows only in this node's metrics, for instance as an unusually long [`Streak`] of
//! checks that match no limit or get no report.
//!
//! For example, after 1,000 checks with 100 reports the typical streak is 10, so an alarm needs a
//! streak of 200 checks that has lasted a minute. All times are seconds of uptime.

use std::collections::BTreeMap;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::kinds::UNLIMITED;
use tollkeeper_platform::metrics::cells::{Cells, OutcomeLabel};
use tollkeeper_policy::{Context, FindingKind, Handle, Limit, Mode, Override};

use crate::Service;

/// The shortest streak that raises an alarm.
const CHECKS_MIN: u64 = 50;

/// A streak must also be this many times the average number of checks per match. An API may limit
/// only one rare route, and a gateway may report only failures.
const TYPICAL_STREAK_FACTOR: u64 = 20;

/// An extra factor, divided by the number of matches, because an average of few matches is
/// unreliable.
const MARGIN_MAX: u64 = 5;

/// How long a streak must last before an alarm, because reports arrive only after the response.
const SECONDS_MIN: u64 = 10;

/// Replaces [`SECONDS_MIN`] once there has been a match.
const SECONDS_MIN_AFTER_MATCH: u64 = 60;

/// An alarm clears after this long without a check.
const IDLE_SECONDS_MAX: u64 = 600;

/// How often a persisting alarm is logged again.
const LOG_INTERVAL_SECONDS: u64 = 600;

/// A reason why an API's limits may be ineffective.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ApiAlarm {
    /// Requests match no limit.
    Unmatched,
    /// Overrides have disabled every limit for all keys.
    SwitchedOff,
    /// A limit depends on reports, but the gateway sends none.
    NoReports,
    /// A limit denies costs that the gateway sends after the response, so they are never charged.
    DroppedCosts,
    /// Requests lack an attribute that the policy needs. See [`FindingKind::NoAttribute`].
    NoAttribute,
    /// A proxy's address is treated as a client's. See [`FindingKind::ProxyAsClient`].
    ProxyAsClient,
}

impl ApiAlarm {
    /// All alarms, in the order that the console lists them.
    pub const ALL: [Self; 6] = [
        Self::Unmatched,
        Self::SwitchedOff,
        Self::NoReports,
        Self::DroppedCosts,
        Self::NoAttribute,
        Self::ProxyAsClient,
    ];

    /// Returns the metric label.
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

/// An alarm and an API number.
type AlarmKey = (ApiAlarm, usize);

#[derive(Default)]
pub(super) struct ApiAlarms {
    /// Keyed by API number.
    unmatched: BTreeMap<usize, Streak>,
    unreported: BTreeMap<LimitId, Streak>,
    /// The messages of each raised alarm, and when each was last logged.
    raised: BTreeMap<AlarmKey, BTreeMap<String, u64>>,
}

/// The checks since the last match. A match is the expected event: a limit applying, or a report
/// arriving.
#[derive(Default)]
struct Streak {
    matches: u64,
    checks_at_last_match: u64,
    checks: u64,
    /// When the streak's first check was observed.
    first_at: Option<u64>,
    last_at: u64,
}

impl ApiAlarms {
    /// Re-evaluates all alarms, and returns the messages that are due to be logged.
    pub(super) fn update(&mut self, service: &Service, now: u64) -> Vec<String> {
        let before = core::mem::take(&mut self.raised);
        let mut due = Vec::new();
        let loaded = service.policy.load();
        let dropping = service.observe.activity.dropped_costs.expire_and_list(now);

        for api in loaded.policy.handles().iter().filter(|handle| handle.class().is_none()) {
            let off = switched_off(api, &loaded.context(service.now()));
            let unmatched = self.unmatched(service.cells(), api, off.is_some(), now);
            let unreported = self.unreported(service, api, now);
            let dropped = dropped_costs(api, &dropping);
            let findings = service.sampler().findings(&loaded.policy, api);
            let messages_of = |kind: FindingKind| {
                let matching = findings.iter().filter(|finding| finding.kind == kind);
                matching.map(|finding| finding.message.clone()).collect()
            };
            let found = [
                (ApiAlarm::Unmatched, Vec::from_iter(unmatched)),
                (ApiAlarm::SwitchedOff, Vec::from_iter(off)),
                (ApiAlarm::NoReports, unreported),
                (ApiAlarm::DroppedCosts, dropped),
                (ApiAlarm::NoAttribute, messages_of(FindingKind::NoAttribute)),
                (ApiAlarm::ProxyAsClient, messages_of(FindingKind::ProxyAsClient)),
            ];

            for (alarm, messages) in found {
                let key = (alarm, api.api_number());
                for message in messages {
                    let logged_at = before.get(&key).and_then(|logged| logged.get(&message));
                    let logged_at =
                        logged_at.filter(|at| now < *at + LOG_INTERVAL_SECONDS).copied();
                    if logged_at.is_none() {
                        due.push(message.clone());
                    }
                    self.raised.entry(key).or_default().insert(message, logged_at.unwrap_or(now));
                }
            }
        }
        due
    }

    pub(super) fn is_raised(&self, alarm: ApiAlarm, api: usize) -> bool {
        self.raised.contains_key(&(alarm, api))
    }

    pub(super) fn messages(&self) -> impl Iterator<Item = String> {
        self.raised.values().flat_map(BTreeMap::keys).cloned()
    }

    fn unmatched(&mut self, cells: &Cells, api: &Handle, is_off: bool, now: u64) -> Option<String> {
        let checks = cells.checks(api.api_number(), OutcomeLabel::Unmatched);
        if checks == 0 || api.limits().is_empty() {
            return None;
        }

        // Use the limits' counters, because the API's include probes that a bypass rule allows.
        let matches = api.limits().iter().map(|Limit { id: LimitId(id), .. }| {
            cells.sum(|worker| &worker.limit(*id).allow)
                + cells.sum(|worker| &worker.limit(*id).deny)
                + cells.sum(|worker| &worker.limit(*id).shadow_deny)
        });

        let streak = self.unmatched.entry(api.api_number()).or_default();
        if is_off {
            // A disabled limit matches nothing, which is not the gateway's fault.
            *streak = Streak {
                matches: streak.matches,
                checks_at_last_match: checks,
                checks,
                ..Streak::default()
            };
        }

        streak.observe(checks, matches.sum(), now).then(|| {
            format!(
                "requests to `{}` match no limit, so all are allowed: run `tollkeeper explain` \
                 with the method and path that the gateway sends",
                api.api()
            )
        })
    }

    fn unreported(&mut self, service: &Service, api: &Handle, now: u64) -> Vec<String> {
        let cells = service.cells();
        let mut messages = Vec::new();
        for limit in api.limits() {
            if !limit.charging.counts_reports() && !limit.charging.is_cleared_by_reports() {
                continue;
            }

            let checks = cells.sum(|worker| &worker.limit(limit.id.0).allow);
            let reports = cells.sum(|worker| worker.reports(api.api_number()));
            // A counter proves that the limit is charged, even if only through another node.
            let is_charged_elsewhere = reports == 0 && service.state.table().keys_of(limit.id) > 0;
            let streak = self.unreported.entry(limit.id).or_default();

            let (needs, consequence) = if limit.charging.counts_reports() {
                ("counts only", "denies nothing")
            } else {
                ("is cleared by", "also counts successful attempts")
            };

            let is_reported_elsewhere = is_charged_elsewhere && limit.charging.counts_reports();
            if streak.observe(checks, reports, now) && !is_reported_elsewhere {
                messages.push(format!(
                    "the limit `{}.{}` {needs} reports, but this node has received checks and no \
                     reports for its API: unless other nodes receive the reports, the limit \
                     {consequence}; have the gateway report each completed request with its \
                     status (docs/guides/reports.md)",
                    api.api(),
                    limit.name
                ));
            }
        }

        // All windows of a limit produce the same message.
        messages.dedup();
        messages
    }
}

impl Streak {
    /// Updates the streak from cumulative counts, and returns whether it is long enough for an
    /// alarm.
    fn observe(&mut self, checks: u64, matches: u64, now: u64) -> bool {
        // A count decreases when its id is reused for another name.
        if matches != self.matches || checks < self.checks {
            *self = Self { matches, checks_at_last_match: checks, checks, ..Self::default() };
        } else if checks != self.checks {
            self.checks = checks;
            self.first_at.get_or_insert(now);
            self.last_at = now;
        }

        let margin = (MARGIN_MAX / matches.max(1)).max(1);
        let typical_streak = (self.checks_at_last_match / matches.max(1)).saturating_mul(margin);
        let checks_min = CHECKS_MIN.max(typical_streak.saturating_mul(TYPICAL_STREAK_FACTOR));
        let seconds_min = if matches == 0 { SECONDS_MIN } else { SECONDS_MIN_AFTER_MATCH };
        checks.saturating_sub(self.checks_at_last_match) >= checks_min
            && self.first_at.is_some_and(|at| now >= at + seconds_min)
            && now < self.last_at + IDLE_SECONDS_MAX
    }
}

/// Returns a message for each limit of `api` that is in `dropping`.
fn dropped_costs(api: &Handle, dropping: &[LimitId]) -> Vec<String> {
    let mut messages = Vec::new();
    for limit in api.limits() {
        // A new policy may already have fixed the limit.
        if !dropping.contains(&limit.id) || limit.charging.is_retroactive() {
            continue;
        }
        let target = if limit.chain.is_in_chain() {
            "the limit, and `split = true` on its chain"
        } else {
            "the limit"
        };
        messages.push(format!(
            "the limit `{}.{}` drops costs that do not fit, and then allows the same subject at \
             cost 0 or 1: if the gateway sends token counts after the response, the limit is not \
             enforced; set `charge = \"debt\"` on {target} (docs/guides/envoy-migration.md)",
            api.api(),
            limit.name
        ));
    }
    // All windows of a limit produce the same message.
    messages.dedup();
    messages
}

/// Returns a message if the policy lets `api` deny requests, but overrides for all keys prevent it.
fn switched_off(api: &Handle, context: &Context<'_>) -> Option<String> {
    let overrides = context.overrides?;
    if api.allows_all(context) {
        return Some(format!(
            "an `allow` override has stopped all denials of `{}`: `tollkeeper override list` shows \
             who set the override, and until when",
            api.api()
        ));
    }

    // A request reaches a fallback limit only if the first limit of its chain would deny it.
    let limits = || api.limits().iter().filter(|limit| !limit.chain.is_fallback);
    let is_off = limits().any(|limit| can_deny(limit, None))
        && !limits().any(|limit| can_deny(limit, overrides.find_for_all(limit.id, context.now)));

    is_off.then(|| {
        format!(
            "overrides have disabled all limits of `{}`, so the limits deny nothing: `tollkeeper \
             override list` shows who set the overrides, and until when",
            api.api()
        )
    })
}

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
