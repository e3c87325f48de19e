//! Free requests, for which a limit's `cost` is 0.
//!
//! A free request must pass even if the counter is exhausted, but its reply should still show the
//! limit's numbers. It is therefore sent to the engine as a shadow charge of cost 0, which consumes
//! nothing, creates no counter and never denies. After the decision,
//! [`Handle::finish`] restores the limit's own mode in the reading.
//!
//! A check that precedes its status is not free if some status has a cost, because the limit must
//! be able to deny the check. An unlimited limit has nothing to deny, so that check may still omit
//! the limit's attributes.

use tollkeeper_engine::charge::{Charge, ChargeOn, CostSharing, Effect};
use tollkeeper_engine::decision::{Decision, Reading, Verdict, binding_index};
use tollkeeper_engine::kinds::UNLIMITED;
use tollkeeper_engine::quota::Quota;

use crate::range::is_malformed_number;
use crate::runtime::attributes::extract::Indeterminate;
use crate::runtime::attributes::request::{BadSlot, Facts, Request, ValueProblem};
use crate::runtime::attributes::resolved::ResolveError;
use crate::runtime::handle::Handle;
use crate::runtime::handle::limits::Limits;
use crate::runtime::limit::Limit;
use crate::runtime::limit::charge::{ChargeError, Context, RequestCache};
use crate::runtime::limit::key::KeyPart;
use crate::runtime::limit::scratch::Scratch;
use crate::runtime::matching::values::Choice;
use crate::text::keywords::Mode;

impl Limit {
    /// Builds this limit's charge for a check. A free request gets a shadow charge, or no charge if
    /// a key attribute is missing or if the key or quota depends on an [`Indeterminate`] value.
    pub(in crate::runtime) fn charge_for_check(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
    ) -> Result<Option<Charge>, ChargeError> {
        match self.charge(facts, context, cache) {
            Ok(Some(charge)) if charge.cost == 0 && self.pricing.is_zero_cost_check(facts) => {
                let slots = self
                    .keys
                    .parts
                    .iter()
                    .filter_map(KeyPart::slot)
                    .chain(self.capacity.quotas.attributes());
                let mut values = slots.filter_map(|slot| facts.value(slot));
                let is_determinate =
                    values.all(|value| Indeterminate::from_marker(value).is_none());
                Ok(is_determinate.then_some(Charge {
                    effect: Effect::Shadow,
                    on: ChargeOn::Allow,
                    ..charge
                }))
            }
            Err(ChargeError::Value(_)) if self.pricing.is_zero_cost_check(facts) => Ok(None),
            other => other,
        }
    }

    /// Returns whether a check may leave this limit out despite `problem`: an attribute is missing,
    /// the check costs nothing, and the quota is unlimited whatever the missing parts of the key are.
    #[cold]
    pub(in crate::runtime) fn is_optional_for_check(
        &self,
        problem: ValueProblem,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> bool {
        let quotas = &self.capacity.quotas;
        let Ok(Some(Some(quota))) = quotas.find(facts) else { return false };
        if problem != ValueProblem::Missing || !self.pricing.is_zero_cost_for(facts) {
            return false;
        }

        let is_unlimited = |quota: &Quota| quota.limit() == UNLIMITED;
        if let Some(quota) = self.active_override(facts, context).and_then(|found| found.quota) {
            return is_unlimited(&quota);
        }

        let key_slots = self.keys.parts.iter().filter_map(KeyPart::slot);
        let mut missing = key_slots.filter(|slot| facts.value(*slot).is_none());
        if missing.any(|slot| quotas.choices_for(facts).any(|table| table.is_keyed_by(slot))) {
            return quotas.all().iter().flatten().all(is_unlimited);
        }
        is_unlimited(quota)
    }

    /// Returns whether a report's status is not a number, and the cost table makes that status
    /// free. A missing or ambiguous status is unknown, and a report that clears is never ignored.
    #[cold]
    pub(super) fn is_free_for_word(&self, facts: &Facts<'_>) -> bool {
        let Some(slot) = self.pricing.status_slot else { return false };
        let status = facts.value(slot).unwrap_or_default();
        // A range cannot tell which number a status such as `200 OK` stands for.
        let is_word = !status.iter().any(u8::is_ascii_digit);
        let is_certain = |table: &Choice| {
            !table.has_malformed_number(facts) || (table.is_keyed_by(slot) && is_word)
        };

        is_malformed_number(status)
            && Indeterminate::from_marker(status).is_none()
            && self.pricing.is_zero_cost_for(facts)
            && self.pricing.costs.choices_for(facts).all(is_certain)
            && !self.charging.clears.as_ref().is_some_and(|clears| clears.matches(facts))
    }
}

impl Handle {
    /// Fails if an adjustment or reset lacks an attribute of a limit that a check would leave out
    /// for that reason. The change would otherwise be lost silently.
    ///
    /// `picked` are the limits that were resolved regardless of their scopes, if any. `is_changed`
    /// selects the indexes of the limits that the caller wants to change.
    pub(super) fn require_metered_keys(
        &self,
        picked: Option<&[u16]>,
        is_changed: &dyn Fn(u16) -> bool,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Result<(), ResolveError> {
        if self.limits.iter().all(|limit| limit.pricing.status_slot.is_none()) {
            return Ok(());
        }
        let Scratch { route, calendars, .. } = scratch;
        let facts = self.facts_with_optional_route(request, context, route)?;
        let mut cache = RequestCache::new(calendars);

        for (index, limit) in (0..).zip(&self.limits).filter(|(index, _)| is_changed(*index)) {
            let applies = match picked {
                Some(picked) => picked.contains(&index),
                None => !limit.chain.is_fallback && limit.scope.includes(&facts),
            };
            if applies
                && !limit.pricing.is_zero_cost_check(&facts)
                && let Err(ChargeError::Value(BadSlot { slot, problem })) =
                    limit.charge(&facts, context, &mut cache)
                && limit.mode_on_problem(problem, &facts, context) == Mode::Enforce
            {
                return Err(ResolveError::BadAttribute { limit: Some(index), slot, problem });
            }
        }
        Ok(())
    }
}

impl Limits {
    /// Makes each free charge consistent with any paying charge of the same check on the same
    /// counter, because the engine decides once per counter. `limits` holds the limit of each
    /// charge.
    pub(super) fn merge_zero_cost(&self, charges: &mut [Charge], limits: &[u16]) {
        for (position, index) in limits.iter().enumerate() {
            let Some(limit) = self.get(usize::from(*index)) else { continue };
            let is_free = |charge: &Charge| limit.pricing.is_zero_cost(charge.effect, charge.cost);
            let Some(zero_cost) = charges.get(position).copied().filter(is_free) else { continue };

            let mut on_counter = charges
                .iter()
                .filter(|other| other.limit == zero_cost.limit && other.key == zero_cost.key);
            let Some(paying) = on_counter.find(|other| !is_free(other)) else { continue };

            charges[position] = match paying.on.split_chain() {
                // The free charge remains a separate chain, or its cost would count towards the
                // paying chain.
                Some(_) => {
                    Charge { effect: paying.effect, ..zero_cost.with_sharing(CostSharing::Split) }
                }
                None => Charge { cost: 0, ..*paying },
            };
        }
    }

    /// Marks the readings of free charges as allowed, in their limits' own modes, and reselects the
    /// binding limit of an allowed request. `limits` holds the limit of each reading.
    pub(super) fn mark_zero_cost_allowed(
        &self,
        limits: &[u16],
        decision: &mut Decision,
        readings: &mut [Reading],
    ) {
        for (index, reading) in limits.iter().zip(readings.iter_mut()) {
            if let Some(limit) = self.get(usize::from(*index))
                && limit.pricing.is_zero_cost(reading.effect, reading.cost)
                // In shadow mode, a check that precedes its status also has a shadow charge of 0.
                && !(limit.effect() == Effect::Shadow && limit.pricing.is_free_only_by_status())
            {
                reading.fits = true;
                reading.effect = limit.effect();
            }
        }

        if decision.verdict == Verdict::Allow {
            decision.binding = binding_index(Verdict::Allow, readings);
        }
    }
}
