//! Plans, which hold the work of resolving that is the same for many checks.
//!
//! Which limits apply, and with what quotas, costs and calendar windows, mostly depends only on a
//! request's handle, its matched routes and its tier. A *plan* has that result for one such
//! combination, as one step per limit. A check walks the steps, and adds its keys and amounts.
//!
//! Callers choose the paths, so the combinations cannot be listed when the policy loads. Each thread
//! compiles a plan on first use, and keeps the plan in a cache of bounded size.

use core::ops::Range;
use std::sync::Arc;

use hashbrown::HashTable;
use tollkeeper_engine::billing::totals::from_epoch_secs;
use tollkeeper_engine::charge::{Charge, ChargeOn};
use tollkeeper_engine::key::{Key, KeyMask};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::UtcTime;

use crate::runtime::attributes::request::Facts;
use crate::text::keywords::Mode;

use super::Limit;
use super::calendar::CalendarCache;
use super::charge::{Context, RequestCache, cost_of};

/// A thread's cache is emptied when its plans would have more steps than this, which take 2.5 MiB.
/// Each plan counts as one more step.
const STEPS_MAX: usize = 16_384;

/// 2⁶⁴ divided by the golden ratio, as in Fibonacci hashing.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// Identifies one handle's limits in all plan caches of the process. Unlike the handle's number, it
/// changes with each policy.
///
/// The id is the address of an allocation. Each plan keeps that allocation, so the address is not reused.
#[derive(Clone)]
pub(crate) struct LimitsId(Arc<()>);

impl LimitsId {
    pub(crate) fn unique() -> Self {
        Self(Arc::new(()))
    }

    #[inline]
    fn address(&self) -> u64 {
        Arc::as_ptr(&self.0).addr() as u64
    }
}

/// The plans that one thread has compiled.
#[derive(Clone, Default)]
pub(crate) struct PlanCache {
    plans: Vec<Plan>,
    /// Indexes into `plans`.
    by_hash: HashTable<usize>,
    /// The index of the plan that was used last. Consecutive checks often share a plan.
    recent: usize,
    step_count: usize,
}

#[derive(Clone)]
struct Plan {
    hash: u64,
    limits: LimitsId,
    tier: Option<u16>,
    matched: Box<[u64]>,
    /// The calendar times at which the windows in `steps` are current.
    valid: Range<UtcTime>,
    steps: Box<[PlanStep]>,
}

/// A limit that applies to the plan's routes.
#[derive(Clone)]
pub(crate) struct PlanStep {
    /// The limit's index in the handle.
    pub(crate) index: u16,
    /// Whether the limit's `on` or `except` must still be tested for each request.
    pub(crate) has_conditions: bool,
    /// `None` if the quota or the cost depends on the request's attributes.
    template: Option<ChargeTemplate>,
}

/// A charge that lacks only the request's key and amount.
#[derive(Clone)]
struct ChargeTemplate {
    /// Its cost is the cost of one unit of the meter.
    charge: Charge,
    /// The cost if the request has no amount for the meter.
    default_cost: u64,
    meter: u16,
    /// The limit's `keys.group`, or `None` for a cap without a key.
    key_group: Option<u16>,
    mask: KeyMask,
    /// The calendar's `spec_hash`, if each customer has its own window.
    customer_calendar: Option<u64>,
}

impl core::fmt::Debug for PlanCache {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("PlanCache").field("plans", &self.plans.len()).finish_non_exhaustive()
    }
}

impl PlanCache {
    /// Returns the steps for a request with these facts at the calendar time `now`. `id` identifies
    /// `limits`.
    #[inline]
    pub(crate) fn steps(
        &mut self,
        id: &LimitsId,
        limits: &[Limit],
        facts: &Facts<'_>,
        now: UtcTime,
        calendars: &mut CalendarCache,
    ) -> &[PlanStep] {
        if !self.plans.get(self.recent).is_some_and(
            #[inline(always)]
            |plan| plan.is_for(id, facts, now),
        ) {
            self.recent = self.find_or_compile(id, limits, facts, now, calendars);
        }
        self.plans.get(self.recent).map_or(&[], |plan| &plan.steps)
    }

    /// Returns the index of the plan.
    #[cold]
    #[inline(never)]
    fn find_or_compile(
        &mut self,
        id: &LimitsId,
        limits: &[Limit],
        facts: &Facts<'_>,
        now: UtcTime,
        calendars: &mut CalendarCache,
    ) -> usize {
        let hash = plan_hash(id, facts.tier, facts.matched);
        let known = self.by_hash.find(hash, |index| self.plans[*index].hash == hash).copied();
        match known {
            Some(index) if self.plans[index].is_for(id, facts, now) => index,
            _ => self.insert(known, Plan::compile(id, limits, facts, now, calendars)),
        }
    }

    /// Adds `plan` in place of the `known` plan with the same hash, such as that of an earlier window.
    /// Returns the index.
    #[cold]
    fn insert(&mut self, mut known: Option<usize>, plan: Plan) -> usize {
        self.step_count -= known.map_or(0, |index| self.plans[index].steps.len() + 1);
        if self.step_count + plan.steps.len() >= STEPS_MAX {
            (*self, known) = (Self::default(), None);
        }

        self.step_count += plan.steps.len() + 1;
        if let Some(index) = known {
            self.plans[index] = plan;
            return index;
        }
        let index = self.plans.len();
        self.by_hash.insert_unique(plan.hash, index, |index| self.plans[*index].hash);
        self.plans.push(plan);
        index
    }
}

/// An unkeyed hash is enough, because only the policy determines which inputs exist.
#[inline]
fn plan_hash(id: &LimitsId, tier: Option<u16>, matched: &[u64]) -> u64 {
    let mix = |hash: u64, word: &u64| {
        let product = u128::from(hash ^ word) * u128::from(MULTIPLIER);
        product as u64 ^ (product >> 64) as u64
    };
    let tier = tier.map_or(0, |tier| u64::from(tier) + 1);
    matched.iter().fold(mix(id.address().wrapping_mul(MULTIPLIER), &tier), mix)
}

impl Plan {
    #[cold]
    fn compile(
        id: &LimitsId,
        limits: &[Limit],
        request: &Facts<'_>,
        now: UtcTime,
        calendars: &mut CalendarCache,
    ) -> Self {
        // Omit the request's attributes, so that no step can depend on them.
        let facts = Facts { matched: request.matched, ..Facts::for_tier(request.tier) };
        let mut valid = UtcTime::default()..UtcTime::from_nanos(u64::MAX);
        let mut steps = Vec::new();
        // A fallback limit is reached only through its chain.
        for (index, limit) in (0..).zip(limits).filter(|(_, limit)| !limit.chain.is_fallback) {
            if limit.scope.may_include_routes(&facts) {
                let template = ChargeTemplate::new(limit, &facts, now, calendars, &mut valid);
                steps.push(PlanStep {
                    index,
                    has_conditions: limit.scope.has_conditions(),
                    template,
                });
            }
        }
        Self {
            hash: plan_hash(id, facts.tier, facts.matched),
            limits: id.clone(),
            tier: facts.tier,
            matched: facts.matched.into(),
            valid,
            steps: steps.into(),
        }
    }

    #[inline(always)]
    fn is_for(&self, id: &LimitsId, facts: &Facts<'_>, now: UtcTime) -> bool {
        Arc::ptr_eq(&self.limits.0, &id.0)
            && self.tier == facts.tier
            && self.valid.contains(&now)
            && match (&*self.matched, facts.matched) {
                ([known], [word]) => known == word,
                (known, words) => known.iter().eq(words),
            }
    }
}

impl ChargeTemplate {
    /// Returns `None` unless `facts`, which have only the routes and the tier, determine the charge.
    /// Narrows `valid` to the template's calendar window.
    fn new(
        limit: &Limit,
        facts: &Facts<'_>,
        now: UtcTime,
        calendars: &mut CalendarCache,
        valid: &mut Range<UtcTime>,
    ) -> Option<Self> {
        let Limit { capacity, pricing, .. } = limit;
        let reads_attributes = capacity.scale.is_some()
            || capacity.quotas.attributes().chain(pricing.attributes()).next().is_some();
        if reads_attributes
            || limit.mode == Mode::Off
            || limit.is_payment()
            || pricing.has_weights()
            || pricing.is_zero_cost_for(facts)
        {
            return None;
        }

        let mut quota = (*capacity.quotas.find(facts).ok()??)?;
        let mut customer_calendar = None;
        if let (Quota::Calendar(quota), Some(calendar)) = (&mut quota, &capacity.calendar) {
            if calendar.slots().next().is_some() {
                customer_calendar = Some(calendar.spec_hash);
            } else if let Ok(window) = calendar.window_at(facts, now, calendars) {
                quota.move_to(window);
                valid.start = valid.start.max(from_epoch_secs(window.opens_at));
                valid.end = valid.end.min(from_epoch_secs(window.ends_at));
            } else {
                return None;
            }
        }

        let unit_cost = pricing.costs.find(facts).ok()?.copied().unwrap_or(1);
        let cost = if limit.charging.on == ChargeOn::Report { 0 } else { unit_cost };
        let has_key = !matches!(quota, Quota::Cap(_)) || !limit.keys.parts.is_empty();
        let (effect, on) = (limit.effect(), limit.charging.on);
        Some(Self {
            charge: Charge { key: Key::NONE, quota, cost, limit: limit.id, effect, on },
            default_cost: pricing.default_cost(cost),
            meter: pricing.meter,
            key_group: has_key.then_some(limit.keys.group),
            mask: limit.keys.space.mask(),
            customer_calendar,
        })
    }
}

impl PlanStep {
    /// Appends the request's charge on `limit`, which must be this step's.
    ///
    /// Returns `None` and appends nothing if the step has no template, the limit has an override, or
    /// the request is invalid. The caller must then use [`Limit::charge`].
    #[inline(always)]
    pub(crate) fn append_charge(
        &self,
        limit: &Limit,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
        charges: &mut Vec<Charge>,
    ) -> Option<()> {
        let template = self.template.as_ref()?;
        if context.overrides.is_some_and(|overrides| overrides.has_override(template.charge.limit))
        {
            return None;
        }

        let key = match template.key_group {
            Some(group) => template.mask.key(cache.values_hash(group, limit, facts)?),
            None => Key::NONE,
        };
        let window = match template.customer_calendar {
            Some(spec) => Some(cache.window(spec, limit, facts, context.calendar)?.ok()?),
            None => None,
        };
        let amount = facts.request.costs.get(usize::from(template.meter));
        let cost = cost_of(amount, template.charge.cost, template.default_cost).ok()?;

        // Unlike `push`, this copies the template only once.
        charges.extend_from_slice(core::slice::from_ref(&template.charge));
        let charge = charges.last_mut()?;
        charge.key = key;
        charge.cost = cost;
        if let (Some(window), Quota::Calendar(calendar)) = (window, &mut charge.quota) {
            calendar.move_to(window);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests;
