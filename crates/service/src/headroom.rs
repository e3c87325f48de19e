//! Divides the capacity for counters and usage totals among limits, and reports when it runs out.
//!
//! A counter in use is never evicted, so a flood of made-up keys on one limit could fill the table
//! and lock out the customers of every other limit. Each limit therefore has a cap, the maximum
//! number of counters that it may hold, and a reserve, a number of counters that other limits
//! cannot take. `check/request/no_capacity.rs` handles the requests that find no capacity.
//!
//! For example, with `--max-keys 1000` a limit may hold 800 counters, and 200 are reserved. With
//! three APIs, each API and the inline limits get 50. An API with two limits reserves 25 for each.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::totals::{
    Customer, RetainedLimit, Series, SeriesExtensions, to_epoch_secs,
};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::rules;
use tollkeeper_engine::state::State;
use tollkeeper_engine::state::headroom::Reserve;
use tollkeeper_engine::table::{LIMITS_MAX, Table};
use tollkeeper_engine::time::{Nanos, SECOND, Timestamp, UtcTime};
use tollkeeper_policy::{Handle, Limit, LimitInfo, Policy, WhenUnavailable};

use super::Core;
use super::budget::MemoryBudget;

/// The percentage of `--max-keys` that a limit without `max_keys` may fill. The rest is divided
/// into reserves.
pub const LIMIT_KEYS_PERCENT: u64 = 80;

/// How long a limit is reported as full after it last refused a new key.
pub const FULL_FOR: Nanos = Nanos::from_secs(60);

/// The utilization of an API's totals at which an alarm is raised.
const NEARLY_FULL: f64 = 0.8;

/// Returns the cap of a limit without `max_keys`, in a table of `keys_max` counters.
pub fn default_limit_keys_max(keys_max: u64) -> u64 {
    (u128::from(keys_max) * u128::from(LIMIT_KEYS_PERCENT)).div_ceil(100) as u64
}

/// Sets the cap that all inline limits share.
pub(crate) fn cap_inline(table: &Table) {
    table.set_limit_cap(LimitId::INLINE, default_limit_keys_max(table.usage().keys_max));
}

/// Sets the cap and the reserve of each limit in `policy`.
///
/// The part of the table beyond the default cap is divided equally among the APIs, with inline
/// limits counting as one more API. Each API's part is divided equally among its limits that use
/// counters.
pub(crate) fn cap_limits(state: &State, policy: &Policy) {
    let table = state.table();
    let keys_max = table.usage().keys_max;
    let default_keys_max = default_limit_keys_max(keys_max);
    for limit in policy.limits() {
        table.set_limit_cap(limit.id, limit.keys_max.unwrap_or(default_keys_max));
    }

    let counting =
        || policy.limits().iter().filter(|limit| !matches!(limit.kind, Kind::Cap | Kind::Prepaid));
    let mut limits_per_api: BTreeMap<&str, u64> = BTreeMap::new();
    for limit in counting() {
        *limits_per_api.entry(&limit.api).or_default() += 1;
    }
    let api_reserve = (keys_max - default_keys_max) / (limits_per_api.len() as u64 + 1);

    let mut keys = BTreeMap::new();
    for limit in counting() {
        let equal_part = api_reserve / limits_per_api[&*limit.api];
        keys.insert(limit.id, equal_part.min(limit.keys_max.unwrap_or(u64::MAX)));
    }
    keys.insert(LimitId::INLINE, api_reserve);
    table.set_reserves(&keys);

    let limits = policy.handles().iter().flat_map(Handle::limits);
    let limits: BTreeMap<_, _> = limits.map(|limit| (limit.id, limit)).collect();
    let reserves = keys.into_iter().map(|(id, keys)| match limits.get(&id) {
        Some(limit) => Reserve::new(id, keys, limit.kind(), limit.capacity.units_max()),
        // Inline limits can be of any kind, but few have larger counters than a sliding window.
        None => Reserve::new(id, keys, Kind::Sliding, 1),
    });
    state.set_reserves(reserves.collect());
}

/// Configures the low-balance thresholds, which limits retain usage totals from `now` on, and which
/// of them fail closed without memory for a total.
///
/// `was_charged` tells whether a limit may have been charged before.
pub(crate) fn configure_billing(
    state: &State,
    policy: &Policy,
    now: UtcTime,
    was_charged: impl Fn(LimitId) -> bool,
) {
    state.apply_billing(BillingCommand::SetLowThresholds(policy.low_balance_thresholds()));

    let seconds = |span: Nanos| (span.get() / SECOND) as u32;
    let ending = removed_series(state, policy);
    let with_totals = policy.api_limits().filter_map(|(api, limit)| {
        let series = Series {
            api: api.api().to_owned(),
            limit: limit.qualified_name(),
            meter: api.meters().get(usize::from(limit.pricing.meter))?.to_string(),
            keep: seconds(limit.retention.keep?),
            record: SeriesExtensions {
                final_after: limit.retention.final_after.map(seconds),
                ..SeriesExtensions::default()
            },
            ..Series::default()
        };

        let opened_at =
            to_epoch_secs(now).saturating_sub(limit.capacity.longest_window().map_or(0, seconds));
        let may_be_renamed =
            ending.iter().any(|old| old.api == series.api && old.meter == series.meter);
        Some(RetainedLimit {
            limit: limit.id,
            id: limit.series(),
            series,
            charged_since: (was_charged(limit.id) || may_be_renamed).then_some(opened_at),
        })
    });
    let retained = with_totals.collect();
    state.apply_billing(BillingCommand::SetRetainedLimits(retained, to_epoch_secs(now)));

    let strict = policy.api_limits().filter(|(_, limit)| fails_closed(limit));
    let strict = strict.map(|(_, limit)| limit.id).collect();
    state.apply_billing(BillingCommand::SetStrictLimits(strict));
    state.update_billing_reserve();
}

/// Whether `limit` denies a request whose usage total cannot be stored.
fn fails_closed(limit: &Limit) -> bool {
    limit.retention.configured_keep().is_some() && limit.when_unavailable == WhenUnavailable::Deny
}

/// Returns the open series of totals that `policy` no longer has a limit for.
fn removed_series(state: &State, policy: &Policy) -> Vec<Series> {
    let mut dropped = state.totals().head().series;
    for (_, limit) in policy.api_limits() {
        dropped.remove(&limit.series());
    }

    // Release 0.3.0 marks no rows after a rename, and all replicas must mark the same rows.
    let is_ending =
        |series: &Series| series.ended_at.is_none() && state.rules_version() >= rules::BILLING;
    dropped.into_values().filter(is_ending).collect()
}

/// Counts of the new keys that were refused for lack of capacity, indexed by limit id.
///
/// Relaxed ordering is enough: no other data is published through these values.
pub(super) struct RefusedKeys(Box<[Refusals]>);

#[derive(Default)]
struct Refusals {
    count: AtomicU64,
    /// The cluster time of the last refusal, in nanoseconds.
    last_at: AtomicU64,
}

impl RefusedKeys {
    pub(super) fn new() -> Self {
        Self((0..LIMITS_MAX).map(|_| Refusals::default()).collect())
    }

    pub(super) fn record(&self, limit: LimitId, now: Timestamp) {
        if let Some(Refusals { count, last_at }) = self.0.get(usize::from(limit.0)) {
            count.fetch_add(1, Ordering::Relaxed);
            last_at.store(now.as_nanos(), Ordering::Relaxed);
        }
    }

    pub(super) fn reset(&self, limit: LimitId) {
        if let Some(refusals) = self.0.get(usize::from(limit.0)) {
            refusals.count.store(0, Ordering::Relaxed);
        }
    }

    fn is_recent(&self, limit: LimitId, now: Timestamp) -> bool {
        self.0.get(usize::from(limit.0)).is_some_and(|Refusals { count, last_at }| {
            let last_at = Timestamp::from_nanos(last_at.load(Ordering::Relaxed));
            count.load(Ordering::Relaxed) > 0 && now.since(last_at) < FULL_FOR
        })
    }
}

/// A view of the service that reports on its capacity for counters and usage totals.
#[derive(Clone, Copy)]
pub struct Capacity<'a> {
    pub(super) core: &'a Core,
    pub(super) memory: MemoryBudget<'a>,
    pub(super) refused_keys: &'a RefusedKeys,
}

impl Capacity<'_> {
    /// Returns how full each API's memory for totals is. At 1.0, unknown customers get no new
    /// totals.
    pub fn totals_utilization(self) -> Vec<(String, f64)> {
        let growth_budget = self.core.growth_budget();
        let totals = self.core.state.totals();
        let head = totals.lock_head();
        let capacities = head.memory_by_api(&growth_budget);

        let mut all = Vec::new();
        for api in self.core.loaded().policy.apis() {
            let utilization = match capacities.get(api) {
                None => 0.0,
                Some(headroom) => {
                    headroom.used as f64
                        / headroom.unknown_customer_threshold(growth_budget.totals).max(1) as f64
                }
            };
            all.push((api.to_owned(), utilization));
        }
        all
    }

    /// Returns an alarm for each API whose memory for totals is full or nearly full.
    pub fn totals_alarms(self) -> Vec<String> {
        let loaded = self.core.loaded();
        let near_capacity = self.apis_near_capacity();

        let mut alarms = Vec::new();
        for (api, utilization) in self.totals_utilization() {
            let description = match utilization {
                1.0.. => "no memory is left for the usage totals of new customers",
                _ if near_capacity.contains(&api) => "memory is low for the usage totals",
                NEARLY_FULL.. => "memory is low for the usage totals of new customers",
                _ => continue,
            };
            let mut alarm = format!("{description} of `{api}`");
            if near_capacity.contains(&api) {
                alarm += ", and the next window's totals may not fit";
            }
            let handle = loaded.policy.find_handle(&api, None);
            if handle.is_some_and(|handle| handle.limits().iter().any(fails_closed)) {
                alarm +=
                    "; `when_unavailable = \"deny\"` denies customers whose total cannot be stored";
            }
            alarm += ": check for a flood of unique keys, or raise `--max-memory`, or shorten \
                      `keep` with `tollkeeper policy apply --delete-now`";
            alarms.push(alarm);
        }
        alarms
    }

    /// Returns the APIs that may lack the memory for one more total per customer.
    fn apis_near_capacity(self) -> Vec<String> {
        let headroom = self.core.state.headroom(&self.core.state.table());
        let totals = self.core.state.totals();
        let all_fit = Customer::growth_max(totals.bytes()) <= headroom.free_for_totals();

        let mut apis = Vec::new();
        for (api, memory) in totals.lock_head().memory_by_api(&headroom.growth_budget()) {
            let capacity = if all_fit { memory.capacity } else { memory.reserve };
            if memory.used + Customer::growth_max(memory.used) > capacity {
                apis.push(api.to_owned());
            }
        }
        apis
    }

    pub(crate) fn default_keys_max(self) -> u64 {
        default_limit_keys_max(self.core.state.table().usage().keys_max)
    }

    /// Returns how often `limit` has refused a new key.
    pub fn refused_keys(self, limit: LimitId) -> u64 {
        let refusals = self.refused_keys.0.get(usize::from(limit.0));
        refusals.map_or(0, |refusals| refusals.count.load(Ordering::Relaxed))
    }

    /// Returns a warning if the memory budget is too small for the limits' reserves. Of the limits
    /// whose reserve falls short, the warning names the one that keeps the fewest counters.
    pub fn reserve_shortfall_warning(self) -> Option<String> {
        let loaded = self.core.policy.load();
        let reserves = self.core.state.budget().reserves();
        let keys = loaded.policy.limits().iter().map(|limit| (reserves.keys_of(limit.id), limit));
        let short = keys.filter(|([kept, wanted], _)| kept < wanted);
        let (subject, [kept, wanted]) = match short.min_by_key(|([kept, _], _)| *kept) {
            Some((keys, limit)) => (format!("the limit `{}.{}` is", limit.api, limit.name), keys),
            None => ("inline limits are".to_owned(), reserves.keys_of(LimitId::INLINE)),
        };

        (kept < wanted).then(|| {
            format!(
                "the memory budget is too small for the counter reserves, so in a flood of unique \
                 keys {subject} guaranteed only {kept} counters instead of {wanted}: lower \
                 `--max-keys`, or raise {}",
                self.memory.stats().setting()
            )
        })
    }

    /// Returns each limit that refused a new key within [`FULL_FOR`], with an alarm that names the
    /// setting to raise.
    pub fn full_limits(self) -> Vec<(LimitId, String)> {
        let loaded = self.core.policy.load();
        let table = self.core.state.table();
        let now = self.core.now().time;
        let is_full = |limit: LimitId| self.refused_keys.is_recent(limit, now);

        let is_short_of_memory = table.is_tight() && table.keys() < table.usage().keys_max / 4 * 3;
        let node_setting = if is_short_of_memory {
            self.memory.stats().setting()
        } else {
            "`--max-keys`".to_owned()
        };

        let mut alarms = Vec::new();
        for limit in loaded.policy.limits().iter().filter(|limit| is_full(limit.id)) {
            let LimitInfo { id, api, name, window, .. } = limit;
            let keys = table.keys_of(limit.id);
            let dot = if window.is_empty() { "" } else { "." };
            let is_at_own_max = limit.keys_max.is_some_and(|max| keys >= max / 10 * 9);
            let setting = if is_at_own_max { "its `max_keys`" } else { &node_setting };
            let [kept, wanted] = self.core.state.budget().reserves().keys_of(*id);
            let reserve = if kept < wanted && keys < wanted {
                format!(" (the memory budget is too small for its reserve of {wanted})")
            } else {
                String::new()
            };
            let text = format!(
                "the limit `{api}.{name}{dot}{window}` is full with {keys} counters{reserve}, so \
                 its `when_unavailable` setting applies to new keys: check for a flood of unique \
                 keys, or raise {setting}"
            );
            alarms.push((*id, text));
        }

        if is_full(LimitId::INLINE) {
            let keys = table.keys_of(LimitId::INLINE);
            let text = format!(
                "inline limits are full with {keys} counters, and refuse new keys: check for a \
                 flood of unique keys, or raise {node_setting}"
            );
            alarms.push((LimitId::INLINE, text));
        }
        alarms
    }
}

#[cfg(test)]
pub(super) mod tests;
