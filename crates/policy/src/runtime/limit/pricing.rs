//! The compiled `meter` and `cost` of a limit.
//!
//! A request brings an amount of a meter, and the cost multiplies it. With `meter = "tokens"` and
//! `cost = 2`, a request with 300 tokens is charged 600 units.

use tollkeeper_engine::charge::Effect;

use crate::runtime::attributes::request::Facts;
use crate::runtime::matching::values::Values;

use super::sum::Summand;

/// How many units a request costs at a limit.
#[derive(Clone)]
pub struct Pricing {
    /// Index in [`Handle::meters`](crate::Handle::meters) of the meter that it charges.
    pub meter: u16,
    /// If that meter is a weighted sum: the meter itself at weight 1, and the meters that it adds.
    pub(crate) summands: Box<[Summand]>,
    /// Whether the meter is `requests`. A check that names no amount brings 1 of it, and 0 of
    /// others.
    pub(crate) counts_requests: bool,
    /// Units charged for one unit of the meter.
    pub(crate) costs: Values<u64>,
}

impl Pricing {
    /// Whether an amount of the meter with this index counts towards the limit.
    pub fn reads_meter(&self, meter: usize) -> bool {
        usize::from(self.meter) == meter
            || self.summands.iter().any(|part| usize::from(part.meter) == meter)
    }

    /// Whether its meter is a weighted sum.
    pub fn has_weights(&self) -> bool {
        !self.summands.is_empty()
    }

    /// The attributes that choose its cost or a weight.
    pub(crate) fn attributes(&self) -> impl Iterator<Item = u16> {
        self.costs
            .attributes()
            .chain(self.summands.iter().flat_map(|summand| summand.weights.attributes()))
    }

    /// Whether the tier chooses its cost or a weight.
    pub(crate) fn reads_tier(&self) -> bool {
        self.costs.reads_tier() || self.summands.iter().any(|summand| summand.weights.reads_tier())
    }

    /// The cost of a request that names no amount of the meter.
    #[inline]
    pub(crate) fn default_cost(&self, cost: u64) -> u64 {
        if self.counts_requests { cost } else { 0 }
    }

    /// Whether the policy gives the request a `cost` of 0.
    pub(in crate::runtime) fn is_zero_cost_for(&self, facts: &Facts<'_>) -> bool {
        self.costs.find(facts) == Ok(Some(&0))
    }

    /// Whether a charge or a reading of this limit is that of a free request.
    #[inline]
    pub fn is_zero_cost(&self, effect: Effect, cost: u64) -> bool {
        cost == 0 && effect == Effect::Shadow && self.costs.all().contains(&0)
    }
}
