//! Free requests: those for which a limit's `cost` is 0.
//!
//! Such a request only reads the counter, so that its reply has the usual quantities. For the
//! engine that is a charge of 0 units in shadow mode, which takes nothing, makes no counter and
//! never denies. After the decision, [`Limits::mark_zero_cost_allowed`] gives the reading the mode of its limit.

use tollkeeper_engine::charge::{Charge, ChargeOn, CostSharing, Effect};
use tollkeeper_engine::decision::{Decision, Reading, Verdict, binding_index};

use crate::runtime::attributes::extract::Indeterminate;
use crate::runtime::attributes::request::Facts;
use crate::runtime::handle::limits::Limits;
use crate::runtime::limit::Limit;
use crate::runtime::limit::charge::{ChargeError, Context, RequestCache};
use crate::runtime::limit::key::KeyPart;

impl Limit {
    /// As [`Limit::charge`], for a check. A free request gets no charge if it lacks a value of the
    /// key, or if its key or quota depends on an [`Indeterminate`] value.
    pub(in crate::runtime) fn charge_for_check(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
    ) -> Result<Option<Charge>, ChargeError> {
        match self.charge(facts, context, cache) {
            Ok(Some(charge)) if charge.cost == 0 && self.pricing.is_zero_cost_for(facts) => {
                let slots = self
                    .keys
                    .parts
                    .iter()
                    .filter_map(KeyPart::slot)
                    .chain(self.capacity.quotas.attributes());
                let mut values = slots.filter_map(|slot| facts.value(slot));
                let is_clear = values.all(|value| Indeterminate::from_marker(value).is_none());
                Ok(is_clear.then_some(Charge {
                    effect: Effect::Shadow,
                    on: ChargeOn::Allow,
                    ..charge
                }))
            }
            Err(ChargeError::Value(_)) if self.pricing.is_zero_cost_for(facts) => Ok(None),
            other => other,
        }
    }
}

impl Limits {
    /// Makes free requests pay together with others of the same check that are on the same counter,
    /// because the engine decides once for each counter. `limits` has the limit of each charge.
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
                // It stays a chain of its own, or its cost would count for the other one.
                Some(_) => {
                    Charge { effect: paying.effect, ..zero_cost.with_sharing(CostSharing::Split) }
                }
                None => Charge { cost: 0, ..*paying },
            };
        }
    }

    /// Shows the limits for which a request was free as limits that have allowed it. `limits` has
    /// the limit of each reading.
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
