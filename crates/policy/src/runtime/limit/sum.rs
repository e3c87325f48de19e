//! Meters that are weighted sums of other meters.
//!
//! With `meter.price = { input = 1, output = 6 }`, an input of 100 and an output of 10 amount
//! to 160.

use tollkeeper_engine::reservation::Weight;

use crate::runtime::attributes::request::Facts;
use crate::runtime::matching::values::Values;
use crate::text::document::REQUESTS;

/// One meter of a weighted sum.
#[derive(Clone)]
pub(crate) struct Summand {
    pub(crate) name: Box<str>,
    pub(crate) meter: u16,
    pub(crate) weights: Values<Weight>,
}

impl Summand {
    /// Returns the request's weight. Every table of weights has a `"*"` entry, so the lookup cannot
    /// fail.
    pub(in crate::runtime) fn weight(&self, facts: &Facts<'_>) -> Weight {
        self.weights.find(facts).ok().flatten().copied().unwrap_or(Weight::MAX)
    }

    fn amount(&self, facts: &Facts<'_>) -> u64 {
        let named = facts.request.costs.get(usize::from(self.meter)).copied();
        named.unwrap_or_else(|| u64::from(&*self.name == REQUESTS))
    }
}

/// Returns the request's sum, rounded up.
#[inline(never)]
pub(in crate::runtime) fn weighted_sum(summands: &[Summand], facts: &Facts<'_>) -> u64 {
    Weight::sum(summands.iter().map(|summand| (summand.weight(facts), summand.amount(facts))))
}
