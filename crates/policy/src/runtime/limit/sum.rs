//! The summands of a meter that is a weighted sum.
//!
//! With `meter.price = { input = 1, output = 6 }`, 100 of input and 10 of output come to 160.

use tollkeeper_engine::reservation::Weight;

use crate::runtime::attributes::request::Facts;
use crate::runtime::matching::values::Values;
use crate::text::document::REQUESTS;

/// One meter in a sum.
#[derive(Clone)]
pub(crate) struct Summand {
    pub(crate) name: Box<str>,
    /// Its index in the meters of the handle.
    pub(crate) meter: u16,
    pub(crate) weights: Values<Weight>,
}

impl Summand {
    /// The weight for a request. Each table of weights has `"*"`, so there always is one.
    pub(in crate::runtime) fn weight(&self, facts: &Facts<'_>) -> Weight {
        self.weights.find(facts).ok().flatten().copied().unwrap_or(Weight::MAX)
    }

    fn amount(&self, facts: &Facts<'_>) -> u64 {
        let named = facts.request.costs.get(usize::from(self.meter)).copied();
        named.unwrap_or_else(|| u64::from(&*self.name == REQUESTS))
    }
}

/// The sum for a request, rounded up.
#[inline(never)]
pub(in crate::runtime) fn weighted_sum(summands: &[Summand], facts: &Facts<'_>) -> u64 {
    Weight::sum(summands.iter().map(|summand| (summand.weight(facts), summand.amount(facts))))
}
