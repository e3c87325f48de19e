//! Detects limits that drop the costs that a gateway sends after the response.
//!
//! Some gateways check with a cost of 0 or 1 before a request. Afterwards they send the real cost,
//! such as LLM tokens, in a second check whose result they ignore. Without `charge = "debt"`, a
//! cost that does not fit is not charged, so the next request passes too.
//!
//! Nothing identifies a second check as such. A denied cost above 1 therefore starts a *watch* on
//! its [subject](tollkeeper_policy::Subject), which counts pairs of an allowed cheap check followed
//! by a denied costly one. The overhead for other checks is small:
//!
//! | check | overhead |
//! | --- | --- |
//! | on a limit without a watch | one atomic load |
//! | on a limit with a watch | also a hash of the subject |
//! | of a watched subject | also a `try_lock` |

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_engine::charge::LimitId;

use crate::lock;

/// How many subjects can be watched at once.
const WATCHES_MAX: usize = 32;

/// A watch expires after this long, to free its slot for other subjects.
const WATCH_SECONDS_MAX: u64 = 600;

/// How long a limit is reported after the pattern was last seen.
const ALARM_SECONDS: u64 = 600;

/// How many pairs that open with cost 0 establish the pattern.
const FREE_PAIRS_MIN: u64 = 5;

/// How many pairs that open with cost 1 establish the pattern. Ordinary traffic also has checks of
/// cost 1, so more evidence is needed.
const PAID_PAIRS_MIN: u64 = 16;

/// The minimum denied cost in a pair that opens with cost 1. A smaller cost is more likely a
/// request's price than a token count.
const TOKENS_MIN: u64 = 20;

const NO_SUBJECT: u64 = 0;

/// The outcome of a gateway's check on one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GatewayCheck {
    pub limit: LimitId,
    pub cost: u64,
    pub passed: bool,
}

/// A node's watches. The atomics only indicate when to take the lock, so relaxed ordering is
/// enough.
#[derive(Default)]
pub(super) struct DroppedCosts {
    /// A bit filter of the limits with a watch, which lets most checks skip hashing their subject.
    limits: AtomicU64,
    /// The subject of each slot in `Findings::watches`, readable without the lock.
    subjects: [AtomicU64; WATCHES_MAX],
    findings: Mutex<Findings>,
}

#[derive(Default)]
struct Findings {
    watches: [Option<CostWatch>; WATCHES_MAX],
    /// When each limit last showed the pattern, in seconds of uptime.
    seen_at: BTreeMap<LimitId, u64>,
    /// The time of the last `expire_and_list`, which serves as the clock for checks.
    checked_at: u64,
}

struct CostWatch {
    limit: LimitId,
    started_at: u64,
    pairs: Pairs,
}

/// One subject's checks since its watch started.
#[derive(Default)]
struct Pairs {
    /// The cost of the previous check, if it was 0 or 1.
    opening_cost: Option<u64>,
    cheap_checks: u64,
    costly_checks: u64,
    /// Pairs that opened with cost 0.
    free: u64,
    /// Pairs that opened with cost 1.
    paid: u64,
}

impl DroppedCosts {
    #[inline]
    pub(super) fn record(&self, check: GatewayCheck, subject: impl FnOnce() -> u64) {
        let is_watched = self.limits.load(Ordering::Relaxed) & limit_bit(check.limit) != 0;
        if is_watched || check.is_denied_cost() {
            self.watch(check, subject());
        }
    }

    /// Ends expired watches, and returns the limits that recently dropped costs.
    pub(super) fn expire_and_list(&self, now: u64) -> Vec<LimitId> {
        let mut findings = lock(&self.findings);
        findings.checked_at = now;

        let mut limits = 0;
        for (slot, subject) in findings.watches.iter_mut().zip(&self.subjects) {
            slot.take_if(|watch| now >= watch.started_at + WATCH_SECONDS_MAX);
            match slot {
                Some(watch) => limits |= limit_bit(watch.limit),
                None => subject.store(NO_SUBJECT, Ordering::Relaxed),
            }
        }
        self.limits.store(limits, Ordering::Relaxed);

        findings.seen_at.retain(|_, seen_at| now < *seen_at + ALARM_SECONDS);
        findings.seen_at.keys().copied().collect()
    }

    #[cold]
    fn watch(&self, check: GatewayCheck, hash: u64) {
        // 0 is reserved for `NO_SUBJECT`.
        let subject = hash.wrapping_add(u64::from(check.limit.0)).max(1);
        let slot = (subject % WATCHES_MAX as u64) as usize;
        let watched = self.subjects[slot].load(Ordering::Relaxed);
        let starts_watch = watched == NO_SUBJECT && check.is_denied_cost();
        if watched != subject && !starts_watch {
            return;
        }

        // Skip the observation rather than block a check.
        let Ok(mut findings) = self.findings.try_lock() else { return };
        let now = findings.checked_at;
        if starts_watch {
            let watch = CostWatch { limit: check.limit, started_at: now, pairs: Pairs::default() };
            findings.watches[slot] = Some(watch);
            self.subjects[slot].store(subject, Ordering::Relaxed);
            self.limits.fetch_or(limit_bit(check.limit), Ordering::Relaxed);
            return;
        }

        let Some(watch) = &mut findings.watches[slot] else { return };
        // A cheap check was denied, so the limit is effective. `expire_and_list` frees the slot.
        if check.cost <= 1 && !check.passed {
            findings.watches[slot] = None;
            return;
        }

        watch.pairs.count(check);
        if check.is_denied_cost() && watch.pairs.matches_pattern() {
            findings.seen_at.insert(check.limit, now);
        }
    }
}

impl GatewayCheck {
    #[inline]
    fn is_denied_cost(self) -> bool {
        self.cost > 1 && !self.passed
    }
}

impl Pairs {
    fn count(&mut self, check: GatewayCheck) {
        if check.cost <= 1 {
            self.cheap_checks += 1;
            self.opening_cost = Some(check.cost);
            return;
        }

        self.costly_checks += 1;
        match self.opening_cost.take() {
            Some(0) if !check.passed => self.free += 1,
            Some(1) if !check.passed && check.cost >= TOKENS_MIN => self.paid += 1,
            _ => {}
        }
    }

    fn matches_pattern(&self) -> bool {
        // Each request has one cheap and one costly check, but some fail, are still in flight, or
        // go to other nodes.
        let are_paired = self.cheap_checks.abs_diff(self.costly_checks) <= self.cheap_checks / 4;
        self.free >= FREE_PAIRS_MIN || (self.paid >= PAID_PAIRS_MIN && are_paired)
    }
}

/// Returns the limit's bit in the filter. A collision only costs an unnecessary hash.
#[inline]
fn limit_bit(limit: LimitId) -> u64 {
    1_u64 << (limit.0 % 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: LimitId = LimitId(70);

    /// Repeats checks of one subject. Only costs of 0 and 1 pass.
    fn after(costs: &[u64], times: usize) -> DroppedCosts {
        let dropped = DroppedCosts::default();
        for cost in costs.repeat(times) {
            dropped.record(GatewayCheck { limit: LIMIT, cost, passed: cost <= 1 }, || 7);
        }
        dropped
    }

    #[test]
    fn an_alarm_needs_rounds_after_the_first_denied_cost() {
        assert!(after(&[0, 600], 5).expire_and_list(1).is_empty());
        assert_eq!(after(&[0, 600], 6).expire_and_list(1), [LIMIT]);
        assert!(after(&[1, 600], 16).expire_and_list(1).is_empty());
        assert_eq!(after(&[1, 600], 17).expire_and_list(1), [LIMIT]);
        assert_eq!(after(&[1, 1, 1, 600, 90, 250], 17).expire_and_list(1), [LIMIT]);
    }

    #[test]
    fn requests_with_different_prices_raise_no_alarm() {
        let mixes: [&[u64]; 4] = [&[600], &[1, 10], &[1, 1, 600], &[1, 600, 600]];
        for costs in mixes {
            assert!(after(costs, 100).expire_and_list(1).is_empty(), "{costs:?}");
        }
    }

    #[test]
    fn alarms_and_watches_end() {
        let dropped = after(&[0, 600], 6);
        assert_eq!(dropped.expire_and_list(599), [LIMIT]);
        assert!(dropped.expire_and_list(600).is_empty());

        let check = GatewayCheck { limit: LIMIT, cost: 1, passed: true };
        dropped.record(check, || panic!("a limit without a watch needs no hash"));
    }
}
