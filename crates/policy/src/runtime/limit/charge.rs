//! What one limit charges one request: which counter, which quota, how many units.
//!
//! There are four ways to a charge. They give the same result, and tests compare them. For each
//! limit the first way that fits is taken. An override of the limit rules out all but the last.
//!
//! | way | when it fits | work for each request |
//! | --- | --- | --- |
//! | [`SingleLimit`] | the class has only one limit, by one attribute | one hash |
//! | `Handle::resolve_fast` | all are prepared, each by one attribute | key, window, cost |
//! | [`PreparedCharge`] | quota and cost depend only on the tier | the same, and conditions |
//! | [`Limit::charge`] | always; it also finds the errors | everything |
//!
//! [`SingleLimit`]: crate::runtime::handle::single_limit::SingleLimit
//! [`PreparedCharge`]: crate::runtime::handle::prepared::PreparedCharge

use tollkeeper_engine::charge::{Charge, ChargeOn, Effect};
use tollkeeper_engine::key::{Key, ValuesHash};
use tollkeeper_engine::kinds::{Boundaries, Calendar};
use tollkeeper_engine::quota::{Quota, UNITS_MAX};
use tollkeeper_engine::time::UtcTime;

use crate::runtime::attributes::identities::Identities;
use crate::runtime::attributes::request::{BadSlot, Facts, ValueProblem};
use crate::text::keywords::Mode;

use super::calendar::{CalendarCache, WindowError};
use super::overrides::{Override, Overrides};
use super::sum::weighted_sum;
use super::{Limit, key};

/// What resolving a request needs besides the policy.
#[derive(Clone, Copy, Debug, Default)]
pub struct Context<'a> {
    /// The time now, for overrides that end.
    pub now: UtcTime,
    /// The time for calendar windows. A charge knows the window that is open then, and the next
    /// one.
    pub calendar: UtcTime,
    /// Which accounts the identities in requests belong to.
    pub identities: Option<&'a Identities>,
    /// Limits that an operator has changed.
    pub overrides: Option<&'a Overrides>,
}

impl Context<'_> {
    /// A time, without identities and overrides.
    pub const fn at(now: UtcTime) -> Self {
        Self { now, calendar: now, identities: None, overrides: None }
    }
}

/// What one limit has computed for a request and the next limits may need again.
pub(crate) struct RequestCache<'c> {
    pub(in crate::runtime) calendars: &'c mut CalendarCache,
    /// The last hash of key values, with the
    /// [`KeyScheme::group`](super::key_scheme::KeyScheme::group) that it is for.
    pub(in crate::runtime) values_hash: Option<(u16, ValuesHash)>,
    /// The last calendar window, with its [`CalendarWindow::spec_hash`].
    ///
    /// [`CalendarWindow::spec_hash`]: super::calendar::CalendarWindow::spec_hash
    window: Option<(u64, Boundaries)>,
}

impl<'c> RequestCache<'c> {
    pub(crate) fn new(calendars: &'c mut CalendarCache) -> Self {
        Self { calendars, values_hash: None, window: None }
    }

    /// The hash of the values that make a limit's key. `None` if one is missing or wrong.
    ///
    /// `key_group` is that of the limit. The caller passes it, so that a known hash takes no look
    /// at the limit's memory.
    #[inline]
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
        self.hash_values(key_group, limit, facts)
    }

    #[inline(never)]
    fn hash_values(
        &mut self,
        key_group: u16,
        limit: &Limit,
        facts: &Facts<'_>,
    ) -> Option<ValuesHash> {
        let hash = key::hash_parts(&limit.keys.space, &limit.keys.parts, facts)?;
        self.values_hash = Some((key_group, hash));
        Some(hash)
    }

    /// The calendar window of a limit at `now`, which must be the same for all limits of a request.
    /// `None` if the limit follows no calendar. `spec` is that of the limit's calendar, passed for
    /// the same reason as `key_group` above.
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

/// The charges of one request, which are the last ones in their buffers.
pub(in crate::runtime) struct RequestCharges<'a> {
    pub(in crate::runtime) charges: &'a mut Vec<Charge>,
    /// The index in the handle of each charge's limit.
    pub(in crate::runtime) limits: &'a mut Vec<u16>,
    pub(in crate::runtime) count: usize,
}

/// Why a limit has no charge for a request.
pub(crate) enum ChargeError {
    /// A value is missing or wrong.
    Value(BadSlot),
    /// This amount of the meter costs more than [`UNITS_MAX`].
    CostTooLarge(u64),
}

/// The cost of an amount of the meter, at `each` units for one. Without an amount it is
/// `default_cost`. Fails with the amount if the cost is above [`UNITS_MAX`].
#[inline]
pub(crate) fn cost_of(amount: Option<&u64>, each: u64, default_cost: u64) -> Result<u64, u64> {
    let Some(amount) = amount else { return Ok(default_cost) };
    amount.checked_mul(each).filter(|cost| *cost <= UNITS_MAX).ok_or(*amount)
}

impl Limit {
    /// Whether the limit is for this request, and its tables do not leave the request out.
    pub(in crate::runtime) fn applies_to(&self, facts: &Facts<'_>) -> bool {
        self.scope.includes(facts) && matches!(self.capacity.quotas.find(facts), Ok(Some(Some(_))))
    }

    /// The charge for a request to which the limit applies. `None` if the limit is off, or if its
    /// tables have no value for the request.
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
            // A cap has no counter, and only an override would need its key.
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
        if let Some(overrides) = overrides
            && let Some(found) = self.find_override(overrides, key, facts, context.now)
        {
            quota = found.quota.unwrap_or(quota);
            scale = scale.filter(|_| found.quota.is_none());
            match found.mode {
                Some(Mode::Off) => return Ok(None),
                Some(Mode::Shadow) => effect = Effect::Shadow,
                Some(Mode::Enforce) => effect = Effect::Enforce,
                None => {}
            }
        }

        if let Some(scale) = scale {
            quota = scale.apply(quota, facts).map_err(ChargeError::Value)?;
        }

        if let Quota::Calendar(quota) | Quota::Prepaid(quota) = &mut quota {
            self.move_to_window(quota, facts, context.calendar, cache)
                .map_err(ChargeError::Value)?;
        }

        // A check takes nothing from a limit that reports charge.
        let cost = if self.charging.on == ChargeOn::Report { 0 } else { self.cost(facts)? };
        Ok(Some(Charge { key, quota, cost, limit: self.id, effect, on: self.charging.on }))
    }

    /// Gives a quota the calendar window that the request is in.
    #[inline(always)]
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
            // The engine refuses a quota whose window was not set, and `when_unavailable` answers.
            Some(Err(WindowError::OutOfRange)) | None => {}
        }
        Ok(())
    }

    /// What the request costs.
    fn cost(&self, facts: &Facts<'_>) -> Result<u64, ChargeError> {
        let each = self.pricing.costs.find(facts);
        let each =
            each.map_err(|_| ChargeError::Value(facts.tier_problem(self.capacity.tier_slot)))?;
        let each = each.copied().unwrap_or(1);

        if self.pricing.has_weights() {
            let amount = weighted_sum(&self.pricing.summands, facts);
            return cost_of(Some(&amount), each, 0).map_err(ChargeError::CostTooLarge);
        }
        let amount = facts.request.costs.get(usize::from(self.pricing.meter));
        cost_of(amount, each, self.pricing.default_cost(each)).map_err(ChargeError::CostTooLarge)
    }

    /// The charge for a report of a request that was answered. `None` if the limit does not count
    /// the report. It ignores `on` and `except`, since a caller may name the limit.
    pub(crate) fn charge_for_report(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
    ) -> Result<Option<Charge>, ChargeError> {
        if self.charging.clears.as_ref().is_some_and(|clears| clears.matches(facts)) {
            // A free request has passed even if the counter was full, so it must not empty it.
            let is_free = self.pricing.is_zero_cost_for(facts);
            let charge = if is_free { None } else { self.charge(facts, context, cache)? };
            return Ok(charge.map(|charge| Charge { cost: 0, on: ChargeOn::Clear, ..charge }));
        }

        // A later link of a chain gets its part from the first.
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

    /// The override for a request. If a value of its key is missing, only one for all keys counts.
    #[cold]
    pub(crate) fn active_override(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> Option<Override> {
        let overrides = context.overrides?;
        match self.keys.key_for(facts) {
            Some(key) => self.find_override(overrides, key, facts, context.now),
            None => overrides.find_for_all(self.id, context.now),
        }
    }

    /// The limit's mode for a request: that of an override, or else the policy's.
    pub(crate) fn mode_for(&self, facts: &Facts<'_>, context: &Context<'_>) -> Mode {
        self.active_override(facts, context).and_then(|found| found.mode).unwrap_or(self.mode)
    }

    /// The limit's mode for a key: that of an override, or else the policy's.
    pub fn mode_of_key(&self, key: Key, context: &Context<'_>) -> Mode {
        let overridden = context.overrides.and_then(|all| all.find(self.id, key, context.now));
        overridden.and_then(|found| found.mode).unwrap_or(self.mode)
    }

    /// The limit's mode for a request with a problem. If it ignores such requests, that is `Off`.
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
