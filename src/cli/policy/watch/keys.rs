//! Judges one limit by the share of its sampled keys that are *mostly denied*: denied in more than
//! half of their checks.
//!
//! That share alone would mislead. A short watch sees every attacker but only some customers, and
//! new attackers may arrive at any time. So each key is also compared with its own earlier checks:
//!
//! | before | now | the key is |
//! | --- | --- | --- |
//! | mostly denied | mostly denied | no evidence |
//! | mostly denied | not mostly denied | *recovered* |
//! | not mostly denied | any | *returning*, and *turned* if it is now mostly denied |
//! | not sampled | mostly denied | a harmed customer, or a new attacker |
//!
//! A key that only sends more than before has not turned: its rate of allowed checks must fall.

use crate::admin::bodies::{RequestCounts, SampledKey, SampledKeys};

use super::finding::{
    Finding, REQUESTS_MIN, RISE_POINTS_MAX, is_significant, percent_failed, rise_points,
};
use super::scope::LimitChange;

/// Until a watch ends, keys without earlier checks cause a rollback only after this long, so that
/// customers have had time to appear.
const NEW_KEYS_SECONDS_MIN: u64 = 10;

/// A shorter watch may see only the part of a window in which a key was denied before too.
const WHOLE_WINDOW_SECONDS: u64 = 60;

/// The rise that is needed for a majority of denied keys to count, in percentage points.
const MAJORITY_RISE_POINTS_MIN: f64 = 25.0;

/// The samples of one limit.
pub(super) struct KeyEvidence<'a> {
    pub(super) after: &'a SampledKeys,
    pub(super) after_seconds: u64,
    /// The limit's earlier sample, if the limit had the same `per`.
    pub(super) before: Option<&'a SampledKeys>,
    /// The earlier samples of all limits of the API with that `per`.
    pub(super) predecessors: Vec<&'a SampledKeys>,
    /// `None` if the earlier traffic is unknown.
    pub(super) before_seconds: Option<u64>,
    pub(super) was_api_idle: bool,
    pub(super) is_final: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Denied {
    /// In at most a tenth of the checks.
    Rarely,
    Partly,
    Mostly,
}

/// The comparison of two samples.
#[derive(Default)]
struct KeyCounts {
    all: u64,
    /// Keys that are denied more often than before.
    worse: u64,
    /// Mostly denied keys that only another limit is known to have denied before.
    inherited: u64,
    recovered: u64,
    /// The checks of the keys that are evidence.
    checks: u64,
    /// Keys that were not mostly denied before. The remaining fields count only these.
    judged: u64,
    denied: u64,
    returning: u64,
    turned: u64,
}

impl KeyEvidence<'_> {
    pub(super) fn judge(&self, limit: &str, change: LimitChange) -> Option<Finding> {
        let counts = self.count();
        let KeyCounts { all, worse, inherited, checks, denied, .. } = counts;
        if checks < REQUESTS_MIN {
            let is_needed = change == LimitChange::Direct;
            return is_needed.then(|| Finding::too_few_checks(&format!("`{limit}`"), checks));
        }

        let is_harm = counts.harms_returning_keys(change) || self.harms_new_keys(&counts, change);
        if is_harm {
            let evidence = match self.before_seconds {
                Some(_) => "newly denies most checks of",
                None => "has no known earlier traffic, and denies most checks of",
            };
            return Some(Finding::Harm(format!(
                "`{limit}` {evidence} {denied} of its {all} sampled keys"
            )));
        }

        // One key among many may be an attacker or a runaway client.
        let is_doubtful = worse > 0 && worse * 3 >= all
            || worse > 1 && is_notable(worse, all)
            || (worse + inherited) * 2 > all;
        let keys = worse + inherited;
        let evidence = || format!("`{limit}` denies {keys} of its {all} sampled keys more often");
        (is_doubtful && change != LimitChange::Unchanged)
            .then(|| Finding::from_evidence(evidence(), false))
    }

    fn count(&self) -> KeyCounts {
        let mut counts = KeyCounts::default();
        for (slot, key) in self.after.iter() {
            let find = |keys: &SampledKeys| keys.find(slot, key.priority);
            let own = self.before.and_then(find);
            let others = self.predecessors.iter().filter_map(|keys| find(keys));
            let earlier_key = own.or_else(|| others.max_by_key(|key| Denied::from_key(*key)));
            let earlier = earlier_key.map(Denied::from_key);
            let now = Denied::from_key(key);
            let is_denied = now == Denied::Mostly;

            counts.all += 1;
            counts.worse += u64::from(now > earlier.unwrap_or(Denied::Rarely));
            let was_denied = earlier == Some(Denied::Mostly);
            if !(was_denied && is_denied) {
                let checks = key.allowed.saturating_add(key.denied);
                counts.checks = counts.checks.saturating_add(checks);
            }
            if was_denied {
                counts.recovered += u64::from(!is_denied && own.is_some());
                counts.inherited += u64::from(is_denied && own.is_none());
                continue;
            }
            counts.judged += 1;
            counts.denied += u64::from(is_denied);
            if let Some(earlier_key) = earlier_key {
                counts.returning += 1;
                counts.turned += u64::from(is_denied && self.is_served_less(earlier_key, key));
            }
        }
        counts
    }

    fn is_served_less(&self, before: SampledKey, after: SampledKey) -> bool {
        let rate = |key: SampledKey, seconds: u64| key.allowed as f64 / seconds.max(1) as f64;
        let is_comparable = Denied::from_key(before) == Denied::Rarely
            || self.after_seconds >= WHOLE_WINDOW_SECONDS;
        is_comparable
            && rate(after, self.after_seconds) < rate(before, self.before_seconds.unwrap_or(0))
    }

    fn harms_new_keys(&self, counts: &KeyCounts, change: LimitChange) -> bool {
        let KeyCounts { judged, denied, returning, turned, .. } = *counts;
        let are_returning_keys_served = turned * 4 < returning;
        if !self.has_waited() || are_returning_keys_served || change == LimitChange::Unchanged {
            return false;
        }
        let is_majority = denied * 2 > judged && (denied > 1 || self.was_api_idle);
        let Some(before_seconds) = self.before_seconds else { return is_majority };

        let (expected, after) = (self.expected_share(before_seconds), denied_share(self.after));
        let rise = rise_points(expected, after);
        is_majority && rise >= MAJORITY_RISE_POINTS_MIN
            || denied > 1 && rise > RISE_POINTS_MAX && is_significant(expected, after)
    }

    /// Returns the highest share of denied keys that the earlier traffic explains. A shorter time
    /// may have the same denied keys, but proportionally fewer others.
    fn expected_share(&self, before_seconds: u64) -> RequestCounts {
        let highest = || {
            let shares = self.predecessors.iter().map(|keys| denied_share(keys));
            shares.max_by(|a, b| percent_failed(*a).total_cmp(&percent_failed(*b)))
        };
        let RequestCounts { requests, failed } =
            self.before.map(denied_share).or_else(highest).unwrap_or_default();
        let seconds = self.after_seconds.max(1);
        let others = (requests - failed).saturating_mul(seconds) / before_seconds.max(seconds);
        RequestCounts { requests: failed + others, failed }
    }

    fn has_waited(&self) -> bool {
        self.is_final || self.after_seconds >= NEW_KEYS_SECONDS_MIN
    }
}

impl KeyCounts {
    fn harms_returning_keys(&self, change: LimitChange) -> bool {
        let Self { recovered, judged, denied, returning, turned, .. } = *self;
        let is_majority = turned * 2 > returning && denied * 2 > judged;
        if change == LimitChange::Unchanged {
            return is_majority && turned > 1;
        }
        // McNemar's test, at two standard errors.
        let net = turned.saturating_sub(recovered);
        let is_rise = is_notable(net, returning) && net * net >= 4 * (turned + recovered);
        is_rise || is_majority && (turned > 1 || judged == 1)
    }
}

impl Denied {
    fn from_key(SampledKey { allowed, denied, .. }: SampledKey) -> Self {
        if denied > allowed {
            Self::Mostly
        } else if denied > allowed / 9 {
            Self::Partly
        } else {
            Self::Rarely
        }
    }
}

/// Returns the number of keys as `requests`, and the mostly denied ones as `failed`.
fn denied_share(keys: &SampledKeys) -> RequestCounts {
    let denied = keys.iter().filter(|(_, key)| Denied::from_key(*key) == Denied::Mostly);
    RequestCounts { requests: keys.iter().count() as u64, failed: denied.count() as u64 }
}

fn is_notable(part: u64, all: u64) -> bool {
    percent_failed(RequestCounts { requests: all, failed: part }) > RISE_POINTS_MAX
}
