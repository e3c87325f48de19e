//! Free requests, for which a limit's `cost` is 0.
//!
//! A free request must pass even if the counter is exhausted, but its reply should still show the
//! limit's numbers. It is therefore sent to the engine as a shadow charge of cost 0, which consumes
//! nothing, creates no counter and never denies. After the decision,
//! [`Limits::mark_zero_cost_allowed`] restores the limit's own mode in the reading.

use tollkeeper_engine::charge::{Charge, ChargeOn, CostSharing, Effect};
use tollkeeper_engine::decision::{Decision, Reading, Verdict, binding_index};

use crate::runtime::attributes::extract::Indeterminate;
use crate::runtime::attributes::request::Facts;
use crate::runtime::handle::limits::Limits;
use crate::runtime::limit::Limit;
use crate::runtime::limit::charge::{ChargeError, Context, RequestCache};
use crate::runtime::limit::key::KeyPart;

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
}

impl Limits {
    /// Makes each free charge consistent with any paying charge of the same check on the same
    /// counter, because the engine decides once per counter. `limits` holds the limit of each
    /// charge.
    #[cold]
    pub fn merge_zero_cost(&self, charges: &mut [Charge], limits: &[u16]) {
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
    #[cold]
    pub fn mark_zero_cost_allowed(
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
