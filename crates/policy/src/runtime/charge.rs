//! What one limit charges one request: which counter, which quota, how many units.
//!
//! There are four ways to a charge. They give the same result, and tests compare them. For each
//! limit the first way that fits is taken. An override of the limit rules out all but the last.
//!
//! | way | when it fits | work for each request |
//! | --- | --- | --- |
//! | [`SingleLimit`] | the class has only one limit, by one attribute | one hash |
//! | `Handle::resolve_plain` | all are prepared, each by one attribute | key, window, cost |
//! | [`PreparedCharge`] | quota and cost depend only on the tier | the same, and conditions |
//! | [`Limit::charge`] | always; it also finds the errors | everything |
//!
//! [`SingleLimit`]: super::single_limit::SingleLimit
//! [`PreparedCharge`]: super::prepared::PreparedCharge

use tollkeeper_engine::charge::{Charge, ChargeOn, Effect};
use tollkeeper_engine::key::{Key, ValuesHash};
use tollkeeper_engine::kinds::Boundaries;
use tollkeeper_engine::quota::{Quota, UNITS_MAX};
use tollkeeper_engine::time::UtcTime;

use crate::text::words::Mode;

use super::calendar::{CalendarCache, NoWindow};
use super::identities::Identities;
use super::key::{self, BadSlot};
use super::limit::Limit;
use super::overrides::{Override, Overrides};
use super::request::{Facts, ValueProblem};
use super::sum::weighted_sum;

/// What resolving a request needs besides the policy.
#[derive(Clone, Copy, Debug, Default)]
pub struct Context<'a> {
    /// The time now, for overrides that end.
    pub now: UtcTime,
    /// The time for calendar windows. A charge knows the window that is open then, and the next one.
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
    pub(super) calendars: &'c mut CalendarCache,
    /// The last hash of key values, with the [`Limit::key_group`] that it is for.
    pub(super) values_hash: Option<(u16, ValuesHash)>,
    /// The last calendar window, with its [`CalendarWindow::spec`].
    ///
    /// [`CalendarWindow::spec`]: super::calendar::CalendarWindow::spec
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
        let hash = key::hash_parts(&limit.space, &limit.per, facts)?;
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
    ) -> Option<Result<Boundaries, NoWindow>> {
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
    ) -> Option<Result<Boundaries, NoWindow>> {
        let window = limit.calendar.as_ref()?.at(facts, now, self.calendars);
        self.window = window.ok().map(|window| (spec, window));
        Some(window)
    }
}

/// Why a limit has no charge for a request.
pub(crate) enum ChargeError {
    /// A value is missing or wrong.
    Value(BadSlot),
    /// This amount of the meter costs more than [`UNITS_MAX`].
    Cost(u64),
}

/// The cost of an amount of the meter, at `each` units for one. Without an amount it is
/// `default_cost`. Fails with the amount if the cost is above [`UNITS_MAX`].
#[inline]
pub(crate) fn cost_of(amount: Option<&u64>, each: u64, default_cost: u64) -> Result<u64, u64> {
    let Some(amount) = amount else { return Ok(default_cost) };
    amount.checked_mul(each).filter(|cost| *cost <= UNITS_MAX).ok_or(*amount)
}

impl Limit {
    /// Whether the limit is for this request.
    #[inline]
    pub(crate) fn applies(&self, facts: &Facts<'_>) -> bool {
        self.on.as_ref().is_none_or(|on| on.holds(facts)) && !self.except.holds(facts)
    }

    /// Whether the limit is for this request, and its tables do not leave the request out.
    pub(super) fn is_for(&self, facts: &Facts<'_>) -> bool {
        self.applies(facts) && matches!(self.quotas.find(facts), Ok(Some(Some(_))))
    }

    /// The charge for a request to which the limit applies. `None` if the limit is off, or if its
    /// tables have no value for the request.
    pub(crate) fn charge(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
    ) -> Result<Option<Charge>, ChargeError> {
        let overrides = context.overrides.filter(|overrides| overrides.touches(self.id));
        if self.mode == Mode::Off
            && (overrides.is_none() || self.mode_for(facts, context) == Mode::Off)
        {
            return Ok(None);
        }
        let tier_problem = |_| ChargeError::Value(facts.tier_problem(self.tier_slot));
        let Some(Some(mut quota)) = self.quotas.find(facts).map_err(tier_problem)?.copied() else {
            return Ok(None);
        };
        let key = match quota {
            // A cap has no counter, and only an override would need its key.
            Quota::Cap(_) if self.per.is_empty() && overrides.is_none() => Key::NONE,
            _ => match cache.values_hash(self.key_group, self, facts) {
                Some(hash) => self.space.key(hash),
                None => {
                    let problem = self.per.iter().find_map(|part| part.problem(facts));
                    return Err(ChargeError::Value(problem.unwrap_or((0, ValueProblem::Missing))));
                }
            },
        };
        let mut effect = self.effect();
        let mut scale = self.scale.as_ref();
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
        if let Quota::Calendar(quota) | Quota::Prepaid(quota) = &mut quota
            && let Some(calendar) = &self.calendar
        {
            match cache.window(calendar.spec, self, facts, context.calendar) {
                Some(Ok(window)) => quota.move_to(window),
                Some(Err(NoWindow::Displaced)) => {
                    let window = calendar.in_transition(facts, context.calendar, cache.calendars);
                    if let Some(window) = window {
                        window.apply_to(quota);
                    }
                }
                Some(Err(NoWindow::Missing(slot))) => {
                    return Err(ChargeError::Value((slot, ValueProblem::Missing)));
                }
                Some(Err(NoWindow::Invalid(slot))) => {
                    return Err(ChargeError::Value((slot, ValueProblem::Invalid)));
                }
                // The engine refuses a quota whose window was not set, and `when_unavailable`
                // answers.
                Some(Err(NoWindow::Past)) | None => {}
            }
        }
        // A check takes nothing from a limit that reports charge.
        let cost = if self.charge_on == ChargeOn::Report { 0 } else { self.cost(facts)? };
        Ok(Some(Charge { key, quota, cost, limit: self.id, effect, on: self.charge_on }))
    }

    /// Whether the policy gives the request a `cost` of 0.
    pub(super) fn is_free_for(&self, facts: &Facts<'_>) -> bool {
        self.costs.find(facts) == Ok(Some(&0))
    }

    /// What the request costs.
    fn cost(&self, facts: &Facts<'_>) -> Result<u64, ChargeError> {
        let each = self.costs.find(facts);
        let each = each.map_err(|_| ChargeError::Value(facts.tier_problem(self.tier_slot)))?;
        let each = each.copied().unwrap_or(1);
        if self.has_weights() {
            let amount = weighted_sum(&self.parts, facts);
            return cost_of(Some(&amount), each, 0).map_err(ChargeError::Cost);
        }
        let amount = facts.request.costs.get(usize::from(self.meter));
        cost_of(amount, each, self.default_cost(each)).map_err(ChargeError::Cost)
    }

    /// The charge for a report of a request that was answered. `None` if the limit does not count
    /// the report. It ignores `on` and `except`, since a caller may name the limit.
    pub(crate) fn reported_charge(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
    ) -> Result<Option<Charge>, ChargeError> {
        if self.clears.as_ref().is_some_and(|clears| clears.holds(facts)) {
            // A free request has passed even if the counter was full, so it must not empty it.
            let is_free = self.is_free_for(facts);
            let charge = if is_free { None } else { self.charge(facts, context, cache)? };
            return Ok(charge.map(|charge| Charge { cost: 0, on: ChargeOn::Clear, ..charge }));
        }
        // A later link of a chain gets its part from the first.
        let counts = self.charge_on == ChargeOn::Report
            && !self.is_fallback
            && self.reports.as_ref().is_none_or(|reports| reports.holds(facts))
            && !self.is_free_for(facts);
        let charge = if counts { self.charge(facts, context, cache)? } else { None };
        charge.map(|charge| Ok(Charge { cost: self.cost(facts)?, ..charge })).transpose()
    }

    /// What keeps a report from saying whether its call is billed, given that the limit has not
    /// counted it. Without this error, a gateway's mistake would make every call free. `status` is
    /// the slot of that attribute.
    pub(super) fn flaw_of_report(&self, facts: &Facts<'_>, status: Option<u16>) -> Option<BadSlot> {
        let bills = (self.is_split || self.keep.is_some()) && !self.is_fallback;
        let reports = self.reports.as_ref().filter(|_| bills)?;
        if !self.is_for(facts) || self.is_free_for(facts) || reports.holds(facts) {
            return None;
        }

        if let Some(slot) = status.filter(|slot| reports.expects_number(*slot)) {
            return match facts.value(slot) {
                None | Some([]) => Some((slot, ValueProblem::Missing)),
                Some(value) if value.iter().all(u8::is_ascii_digit) => None,
                Some(_) => Some((slot, ValueProblem::Invalid)),
            };
        }
        let has_none = reports.attributes().all(|slot| facts.value(slot).is_none());
        let slot = reports.attributes().next().filter(|_| has_none && self.is_split)?;
        Some((slot, ValueProblem::Missing))
    }

    /// The override for a request. If a value of its key is missing, only one for all keys counts.
    #[cold]
    pub(crate) fn overridden(&self, facts: &Facts<'_>, context: &Context<'_>) -> Option<Override> {
        let overrides = context.overrides?;
        match self.key(facts) {
            Some(key) => self.find_override(overrides, key, facts, context.now),
            None => overrides.find_for_all(self.id, context.now),
        }
    }

    /// The limit's mode for a request: that of an override, or else the policy's.
    pub(crate) fn mode_for(&self, facts: &Facts<'_>, context: &Context<'_>) -> Mode {
        self.overridden(facts, context).and_then(|found| found.mode).unwrap_or(self.mode)
    }

    /// The same for a key.
    pub fn mode_of_key(&self, key: Key, context: &Context<'_>) -> Mode {
        let overridden = context.overrides.and_then(|all| all.find(self.id, key, context.now));
        overridden.and_then(|found| found.mode).unwrap_or(self.mode)
    }

    /// The same for a request with a problem. If the limit ignores such requests, it is `Off`.
    pub(crate) fn mode_despite(
        &self,
        problem: ValueProblem,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> Mode {
        let skips = self.skip_missing && problem == ValueProblem::Missing;
        if skips { Mode::Off } else { self.mode_for(facts, context) }
    }
}
