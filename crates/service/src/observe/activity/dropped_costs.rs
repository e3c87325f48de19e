//! Finds limits that drop the costs which a gateway sends after the response.
//!
//! Such a gateway checks a request at cost 0 or 1, sends its tokens in a second check, and ignores
//! that answer. A limit without `charge = "debt"` does not charge tokens that do not fit, so the
//! next request passes too. Nothing marks the second check. So a denied cost starts a watch on its
//! [subject], and the watch counts pairs of checks: a cheap check passes, and then a cost is
//! denied.
//!
//! | a check that is no denied cost | takes |
//! | --- | --- |
//! | of a limit without a watch | one atomic load |
//! | of a limit with a watch | also a hash of its subject |
//! | of a watched subject | also a lock, for which it never waits |
//!
//! [subject]: tollkeeper_policy::Subject

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_engine::charge::LimitId;

use crate::lock;

/// The most subjects that a node watches at one time.
const WATCHES_MAX: usize = 32;

/// A watch ends after this many seconds, so that other subjects get their turn.
const WATCH_SECONDS_MAX: u64 = 600;

/// An alarm ends this many seconds after the pattern was last seen.
const ALARM_SECONDS: u64 = 600;

/// An alarm needs this many pairs that begin at cost 0.
const FREE_PAIRS_MIN: u64 = 5;

/// It needs this many instead if they begin at cost 1, because a client with cheap and costly
/// requests also has a few such pairs.
const PAID_PAIRS_MIN: u64 = 16;

/// After a check at cost 1, a smaller cost is more likely the price of a request than its tokens.
const TOKENS_MIN: u64 = 20;

/// The subject of a slot without a watch.
const NO_SUBJECT: u64 = 0;

/// What a limit did with a check from a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GatewayCheck {
    /// The limit that has decided.
    pub limit: LimitId,
    /// The cost that the gateway sent.
    pub cost: u64,
    /// Whether the limit let it pass.
    pub passed: bool,
}

/// The watches of a node. The atomics only say when to take the lock, so they need no ordering.
#[derive(Default)]
pub(super) struct DroppedCosts {
    /// The [`limit_bit`] of each limit that has a watch.
    limits: AtomicU64,
    /// The subject in each slot, or [`NO_SUBJECT`].
    subjects: [AtomicU64; WATCHES_MAX],
    findings: Mutex<Findings>,
}

/// What the watches have found so far. Times are seconds of uptime.
#[derive(Default)]
struct Findings {
    watches: [Option<CostWatch>; WATCHES_MAX],
    /// When each limit last showed the pattern.
    seen_at: BTreeMap<LimitId, u64>,
    checked_at: u64,
}

struct CostWatch {
    limit: LimitId,
    started_at: u64,
    pairs: Pairs,
}

/// The checks of one subject since a cost was denied.
#[derive(Default)]
struct Pairs {
    /// The cost of the last check, if it was 0 or 1.
    opening_cost: Option<u64>,
    cheap_checks: u64,
    costly_checks: u64,
    /// Pairs that began at cost 0.
    free: u64,
    /// Pairs that began at cost 1.
    paid: u64,
}

impl DroppedCosts {
    /// Notes a check. `subject` returns a hash of who is limited.
    #[inline]
    pub(super) fn record(&self, check: GatewayCheck, subject: impl FnOnce() -> u64) {
        let is_watched = self.limits.load(Ordering::Relaxed) & limit_bit(check.limit) != 0;
        if is_watched || check.is_denied_cost() {
            self.watch(check, subject());
        }
    }

    /// Ends old watches and alarms. Returns the limits that have an alarm.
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

    /// Starts a watch on a subject, or counts the check in its watch.
    #[cold]
    fn watch(&self, check: GatewayCheck, hash: u64) {
        // At least 1, because 0 is `NO_SUBJECT`.
        let subject = hash.wrapping_add(u64::from(check.limit.0)).max(1);
        let slot = (subject % WATCHES_MAX as u64) as usize;
        let watched = self.subjects[slot].load(Ordering::Relaxed);
        let starts_watch = watched == NO_SUBJECT && check.is_denied_cost();
        if watched != subject && !starts_watch {
            return;
        }

        // A check never waits for this lock. If the lock is taken, the check is not counted.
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
        if check.cost <= 1 && !check.passed {
            // The limit has stopped this subject. `expire_and_list` frees the slot.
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
        // Each request has one check of each sort, but some fail, still run, or reach other nodes.
        let are_paired = self.cheap_checks.abs_diff(self.costly_checks) <= self.cheap_checks / 4;
        self.free >= FREE_PAIRS_MIN || (self.paid >= PAID_PAIRS_MIN && are_paired)
    }
}

/// Limits may share a bit, which only costs them a hash.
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
