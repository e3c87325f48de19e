//! Computes the charge of one request on one limit: its key, quota, window and cost.
//!
//! [`Limit::charge`] defines the result for every request. A [plan](super::plan) stores that result
//! where it does not depend on the request's attributes, and a test checks that the two agree.

use tollkeeper_engine::charge::{Charge, ChargeOn, Effect};
use tollkeeper_engine::key::{Key, ValuesHash};
use tollkeeper_engine::kinds::{Boundaries, Calendar};
use tollkeeper_engine::quota::{Quota, UNITS_MAX};
use tollkeeper_engine::time::UtcTime;

use crate::maxima::SLOTS_MAX;
use crate::runtime::attributes::identities::Identities;
use crate::runtime::attributes::request::{BadSlot, Facts, Request, ValueProblem};
use crate::text::keywords::Mode;

use super::calendar::{CalendarCache, WindowError};
use super::overrides::{Override, Overrides};
use super::sum::weighted_sum;
use super::{Limit, key};

/// The inputs to resolution other than the policy and the request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Context<'a> {
    /// The time against which overrides expire.
    pub now: UtcTime,
    /// The time that selects calendar windows. A charge carries the window that is open then, and
    /// the next one.
    pub calendar: UtcTime,
    pub identities: Option<&'a Identities>,
    pub overrides: Option<&'a Overrides>,
}

impl Context<'_> {
    /// Returns a context without identities or overrides.
    pub const fn at(now: UtcTime) -> Self {
        Self { now, calendar: now, identities: None, overrides: None }
    }
}

/// The most recent key hash and calendar window of one request, which consecutive limits often
/// share.
pub(crate) struct RequestCache<'c> {
    pub(in crate::runtime) calendars: &'c mut CalendarCache,
    /// The key group and its hash.
    pub(in crate::runtime) values_hash: Option<(u16, ValuesHash)>,
    /// The calendar's `spec_hash` and its window.
    window: Option<(u64, Boundaries)>,
}

impl<'c> RequestCache<'c> {
    pub(crate) fn new(calendars: &'c mut CalendarCache) -> Self {
        Self { calendars, values_hash: None, window: None }
    }

    /// Returns the hash of the limit's key values, or `None` if a value is missing or invalid.
    ///
    /// `key_group` must be the limit's. It is passed separately so that a cache hit does not touch
    /// the limit's memory.
    #[inline(always)]
    pub(crate) fn values_hash(
        &mut self,
        key_group: u16,
        limit: &Limit,
        facts: &Facts<'_>,
    ) -> Option<ValuesHash> {
        if let Some((known, hash)) = self.values_hash
            && known == key_group
        {
            return Some(hash);
        }
        let hash = key::hash_parts(&limit.keys.space, &limit.keys.parts, facts)?;
        self.values_hash = Some((key_group, hash));
        Some(hash)
    }

    /// Returns the limit's calendar window, or `None` if the limit has no calendar.
    ///
    /// `now` must be the same for all limits of a request. `spec` must be the calendar's
    /// `spec_hash`, and is passed separately so that a cache hit does not touch the limit's memory.
    #[inline]
    pub(crate) fn window(
        &mut self,
        spec: u64,
        limit: &Limit,
        facts: &Facts<'_>,
        now: UtcTime,
    ) -> Option<Result<Boundaries, WindowError>> {
        if let Some((known, window)) = self.window
            && known == spec
        {
            return Some(Ok(window));
        }
        self.find_window(spec, limit, facts, now)
    }

    #[inline(never)]
    fn find_window(
        &mut self,
        spec: u64,
        limit: &Limit,
        facts: &Facts<'_>,
        now: UtcTime,
    ) -> Option<Result<Boundaries, WindowError>> {
        let window = limit.capacity.calendar.as_ref()?.window_at(facts, now, self.calendars);
        self.window = window.ok().map(|window| (spec, window));
        Some(window)
    }
}

/// The charges of one request, which are the last `count` elements of two shared vectors.
pub(in crate::runtime) struct RequestCharges<'a> {
    pub(in crate::runtime) charges: &'a mut Vec<Charge>,
    /// The limit index of each charge.
    pub(in crate::runtime) limits: &'a mut Vec<u16>,
    pub(in crate::runtime) count: usize,
}

#[derive(Clone, Copy)]
pub(crate) enum ChargeError {
    Value(BadSlot),
    /// Holds the amount whose cost exceeds [`UNITS_MAX`].
    CostTooLarge(u64),
}

/// Returns `amount * unit_cost`, or `default_cost` without an amount. Fails with the amount if the
/// cost exceeds [`UNITS_MAX`].
#[inline]
pub(crate) fn cost_of(amount: Option<&u64>, unit_cost: u64, default_cost: u64) -> Result<u64, u64> {
    let Some(amount) = amount else { return Ok(default_cost) };
    amount.checked_mul(unit_cost).filter(|cost| *cost <= UNITS_MAX).ok_or(*amount)
}

impl Limit {
    /// Returns whether the request is in scope and has a quota. The mode is ignored.
    pub(in crate::runtime) fn applies_to(&self, facts: &Facts<'_>) -> bool {
        self.scope.includes(facts) && matches!(self.capacity.quotas.find(facts), Ok(Some(Some(_))))
    }

    /// Returns the request's charge, or `None` if the limit is off or has no quota for the request.
    /// The caller must have tested the scope.
    pub(crate) fn charge(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
    ) -> Result<Option<Charge>, ChargeError> {
        let overrides = context.overrides.filter(|overrides| overrides.has_override(self.id));
        let stays_off = self.mode == Mode::Off
            && (overrides.is_none() || self.mode_for(facts, context) == Mode::Off);
        if stays_off {
            return Ok(None);
        }

        let tier_problem = |_| ChargeError::Value(facts.tier_problem(self.capacity.tier_slot));
        let Some(Some(mut quota)) =
            self.capacity.quotas.find(facts).map_err(tier_problem)?.copied()
        else {
            return Ok(None);
        };

        let key = match quota {
            // A cap has no counter, so only an override needs its key.
            Quota::Cap(_) if self.keys.parts.is_empty() && overrides.is_none() => Key::NONE,
            _ => match cache.values_hash(self.keys.group, self, facts) {
                Some(hash) => self.keys.space.key(hash),
                None => {
                    let problem = self.keys.parts.iter().find_map(|part| part.problem(facts));
                    let unexplained = BadSlot { slot: 0, problem: ValueProblem::Missing };
                    return Err(ChargeError::Value(problem.unwrap_or(unexplained)));
                }
            },
        };

        let mut effect = self.effect();
        let mut scale = self.capacity.scale.as_ref();
        let mut allows = false;
        if let Some(overrides) = overrides
            && let Some(found) = self.find_override(overrides, key, facts, context.now)
        {
            quota = found.quota.unwrap_or(quota);
            scale = scale.filter(|_| found.quota.is_none());
            allows = found.allows;
            match found.mode {
                Some(Mode::Off) => return Ok(None),
                // Only the last link must be in shadow mode, and `append_links` finds that link.
                _ if allows && self.chain.is_in_chain() => effect = Effect::Enforce,
                Some(Mode::Shadow) => effect = Effect::Shadow,
                Some(Mode::Enforce) => effect = Effect::Enforce,
                None => {}
            }
        }

        if let Some(scale) = scale {
            quota = scale.apply(quota, facts).map_err(ChargeError::Value)?;
        }

        if allows && matches!(quota, Quota::Blocked(_)) {
            quota = self.unblocked_quota(facts, context).unwrap_or(quota);
        }

        if let Quota::Calendar(quota) | Quota::Prepaid(quota) = &mut quota {
            self.move_to_window(quota, facts, context.calendar, cache)
                .map_err(ChargeError::Value)?;
        }

        // A check costs nothing on a limit that reports charge.
        let cost = if self.charging.on == ChargeOn::Report { 0 } else { self.cost(facts)? };
        Ok(Some(Charge { key, quota, cost, limit: self.id, effect, on: self.charging.on }))
    }

    /// Returns the quota that counts a blocked request under an `allow` override. Returns `None` if
    /// the request must reach another link instead.
    #[cold]
    fn unblocked_quota(&self, facts: &Facts<'_>, context: &Context<'_>) -> Option<Quota> {
        if self.chain.is_fallback || self.falls_through(facts, context) {
            return None;
        }
        if self.is_prepaid() {
            let is_balance = |quota: &Quota| matches!(quota, Quota::Prepaid(_));
            return self.capacity.quotas.all().iter().flatten().copied().find(is_balance);
        }
        Some(self.capacity.quota_context.unlimited(self.capacity.window_kind))
    }

    /// Returns whether a zero quota passes the request on to a fallback.
    pub(in crate::runtime) fn falls_through(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> bool {
        self.chain.otherwise.is_some() && !self.has_block(facts, context)
    }

    /// Returns whether the request's zero quota is a `block`, as opposed to a plain 0.
    pub(in crate::runtime) fn has_block(&self, facts: &Facts<'_>, context: &Context<'_>) -> bool {
        match self.active_override(facts, context).filter(|found| found.quota.is_some()) {
            Some(found) => found.blocks,
            None => {
                self.chain.is_blocked.as_ref().is_some_and(|all| all.find(facts) == Ok(Some(&true)))
            }
        }
    }

    /// Returns whether an `allow` override is active for the limit's API.
    #[inline]
    pub(in crate::runtime) fn allows_all(&self, context: &Context<'_>) -> bool {
        context.overrides.is_some_and(|all| all.find_allow(self.id, context.now).is_some())
    }

    #[inline]
    fn move_to_window(
        &self,
        quota: &mut Calendar,
        facts: &Facts<'_>,
        now: UtcTime,
        cache: &mut RequestCache<'_>,
    ) -> Result<(), BadSlot> {
        let Some(calendar) = &self.capacity.calendar else { return Ok(()) };

        match cache.window(calendar.spec_hash, self, facts, now) {
            Some(Ok(window)) => quota.move_to(window),
            Some(Err(WindowError::InTransition)) => {
                if let Some(window) = calendar.transition_window(facts, now, cache.calendars) {
                    window.apply_to(quota);
                }
            }
            Some(Err(WindowError::Missing(slot))) => {
                return Err(BadSlot { slot, problem: ValueProblem::Missing });
            }
            Some(Err(WindowError::Invalid(slot))) => {
                return Err(BadSlot { slot, problem: ValueProblem::Invalid });
            }
            // The engine rejects a quota without a window, and `when_unavailable` then applies.
            Some(Err(WindowError::OutOfRange)) | None => {}
        }
        Ok(())
    }

    fn cost(&self, facts: &Facts<'_>) -> Result<u64, ChargeError> {
        let unit_cost = self.pricing.costs.find(facts);
        let unit_cost = unit_cost
            .map_err(|_| ChargeError::Value(facts.tier_problem(self.capacity.tier_slot)))?;
        let unit_cost = unit_cost.copied().unwrap_or(1);

        if self.pricing.has_weights() {
            let amount = weighted_sum(&self.pricing.summands, facts);
            return cost_of(Some(&amount), unit_cost, 0).map_err(ChargeError::CostTooLarge);
        }
        let amount = facts.request.costs.get(usize::from(self.pricing.meter));
        cost_of(amount, unit_cost, self.pricing.default_cost(unit_cost))
            .map_err(ChargeError::CostTooLarge)
    }

    /// Returns the charge of a report, which clears the counter or adds to it, or `None` if this
    /// limit ignores the report. `on` and `except` are not tested, because a caller may name the
    /// limit. `find_status_slot` looks up the attribute `status`, which few reports need.
    pub(crate) fn charge_for_report(
        &self,
        facts: &Facts<'_>,
        find_status_slot: impl FnOnce() -> Option<usize>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
    ) -> Result<Option<Charge>, ChargeError> {
        if self.charging.clears.as_ref().is_some_and(|clears| clears.matches(facts)) {
            // A free request passes even if the counter is exhausted, so it must not clear the
            // counter. A request that only its status makes free was checked like any other.
            let is_free = self.pricing.is_zero_cost_for(facts)
                && find_status_slot().is_none_or(|slot| self.is_zero_cost_without(slot, facts));
            let charge = if is_free { None } else { self.charge(facts, context, cache)? };
            return Ok(charge.map(|charge| Charge { cost: 0, on: ChargeOn::Clear, ..charge }));
        }

        // A fallback gets its cost from the first link of its chain.
        let counts = self.charging.on == ChargeOn::Report
            && !self.chain.is_fallback
            && self.charging.reports.as_ref().is_none_or(|reports| reports.matches(facts))
            && !self.pricing.is_zero_cost_for(facts);
        if !counts {
            return Ok(None);
        }

        let Some(charge) = self.charge(facts, context, cache)? else { return Ok(None) };
        Ok(Some(Charge { cost: self.cost(facts)?, ..charge }))
    }

    /// Returns whether a check would be free without the attribute in `slot`.
    #[cold]
    fn is_zero_cost_without(&self, slot: usize, facts: &Facts<'_>) -> bool {
        let values: [_; SLOTS_MAX] = core::array::from_fn(|other| {
            facts.request.value(other as u16).filter(|_| other != slot)
        });
        let request = Request { values: &values, costs: &[] };
        self.pricing.is_zero_cost_check(&Facts { request, ..*facts })
    }

    /// Returns the override for the request. If the key is unknown, only an override for all keys
    /// is found.
    #[cold]
    pub(crate) fn active_override(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> Option<Override> {
        let overrides = context.overrides?;
        match self.keys.key_for(facts) {
            Some(key) => self.find_override(overrides, key, facts, context.now),
            None => self.override_for_all_keys(overrides, context.now),
        }
    }

    /// Returns the limit's mode for the request, after overrides.
    pub(crate) fn mode_for(&self, facts: &Facts<'_>, context: &Context<'_>) -> Mode {
        self.active_override(facts, context).and_then(|found| found.mode).unwrap_or(self.mode)
    }

    pub fn mode_of_key(&self, key: Key, context: &Context<'_>) -> Mode {
        let overridden =
            context.overrides.and_then(|all| self.override_for_key(all, key, context.now));
        overridden.and_then(|found| found.mode).unwrap_or(self.mode)
    }

    /// Returns the mode for a request with an unusable attribute. With `skip_missing`, a missing
    /// attribute turns the limit off.
    pub(crate) fn mode_on_problem(
        &self,
        problem: ValueProblem,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> Mode {
        let skips = self.scope.skip_missing && problem == ValueProblem::Missing;
        if skips { Mode::Off } else { self.mode_for(facts, context) }
    }
}
