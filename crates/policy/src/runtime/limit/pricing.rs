//! The compiled `meter` and `cost` of a limit.
//!
//! A request has an amount of the meter, which the cost multiplies. With `meter = "tokens"` and
//! `cost = 2`, a request with 300 tokens is charged 600 units.

use tollkeeper_engine::charge::Effect;

use crate::runtime::attributes::request::Facts;
use crate::runtime::matching::values::Values;

use super::sum::Summand;

#[derive(Clone)]
pub struct Pricing {
    /// The meter's index in the handle.
    pub meter: u16,
    /// If the meter is a weighted sum: the meter itself at weight 1, and the meters that it adds.
    /// Otherwise empty.
    pub(crate) summands: Box<[Summand]>,
    /// Whether the meter is `requests`, whose amount defaults to 1. Other meters default to 0.
    pub(crate) counts_requests: bool,
    /// The cost per unit of the meter.
    pub(crate) costs: Values<u64>,
    /// The slot of `status`, if the cost depends on the status and is charged after the response.
    pub(crate) status_slot: Option<u16>,
}

impl Pricing {
    pub fn reads_meter(&self, meter: usize) -> bool {
        usize::from(self.meter) == meter
            || self.summands.iter().any(|part| usize::from(part.meter) == meter)
    }

    pub fn has_weights(&self) -> bool {
        !self.summands.is_empty()
    }

    pub(crate) fn attributes(&self) -> impl Iterator<Item = u16> {
        self.costs
            .attributes()
            .chain(self.summands.iter().flat_map(|summand| summand.weights.attributes()))
    }

    pub(crate) fn reads_tier(&self) -> bool {
        self.costs.reads_tier() || self.summands.iter().any(|summand| summand.weights.reads_tier())
    }

    /// Returns the cost of a request that names no amount, given the unit cost.
    #[inline]
    pub(crate) fn default_cost(&self, cost: u64) -> u64 {
        if self.counts_requests { cost } else { 0 }
    }

    /// Returns whether the policy makes this request free with a `cost` of 0.
    pub(in crate::runtime) fn is_zero_cost_for(&self, facts: &Facts<'_>) -> bool {
        self.costs.find(facts) == Ok(Some(&0))
    }

    /// Returns whether the policy makes this check free. A check that precedes its status is free
    /// only if every status would cost 0.
    pub(in crate::runtime) fn is_zero_cost_check(&self, facts: &Facts<'_>) -> bool {
        match self.status_slot {
            Some(slot) if facts.value(slot).is_none_or(<[u8]>::is_empty) => {
                self.costs.is_for_every_value(&0, slot, Some(facts))
            }
            _ => self.is_zero_cost_for(facts),
        }
    }

    /// Returns whether every request has a status for which the cost is above 0.
    pub(in crate::runtime) fn is_free_only_by_status(&self) -> bool {
        self.status_slot.is_some_and(|slot| !self.costs.is_for_every_value(&0, slot, None))
    }

    /// Returns whether a resolved charge with this effect and cost is that of a free request.
    #[inline]
    pub fn is_zero_cost(&self, effect: Effect, cost: u64) -> bool {
        cost == 0 && effect == Effect::Shadow && self.costs.all().contains(&0)
    }
}
