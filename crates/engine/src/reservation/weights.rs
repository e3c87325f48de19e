//! Weighted sums of [meters], in fixed point. Checks and reservations share this arithmetic.
//!
//! For example, 101 input tokens at the weight 0.25 and 10 output tokens at the weight 2 add up to
//! 45.25, which counts as 46.
//!
//! [meters]: crate::reservation::Meter

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;

use super::amount::Amount;

/// What one unit of a part adds to a sum, in billionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Weight(pub u64);

impl Weight {
    /// The digits after the decimal point.
    pub const DECIMALS: usize = 9;
    /// The weight 1.
    pub const ONE: Self = Self(1_000_000_000);
    /// The largest weight in a policy.
    pub const MAX: Self = Self(1_000_000_000 * Self::ONE.0);

    /// Adds up amounts at their weights, and rounds up once. It saturates.
    pub fn sum(parts: impl Iterator<Item = (Self, u64)>) -> u64 {
        let products = parts.map(|(weight, amount)| weight.scale(amount));
        let billionths = products.fold(0, u128::saturating_add);
        u64::try_from(billionths.div_ceil(u128::from(Self::ONE.0))).unwrap_or(u64::MAX)
    }

    fn scale(self, amount: u64) -> u128 {
        u128::from(self.0) * u128::from(amount)
    }
}

impl fmt::Display for Weight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = alloc::format!("{}.{:09}", self.0 / Self::ONE.0, self.0 % Self::ONE.0);
        f.write_str(text.trim_end_matches('0').trim_end_matches('.'))
    }
}

/// One part of a sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WeightedPart {
    /// Its meter, as an index in the reservation's amounts.
    pub meter: u8,
    /// What one unit of that meter adds to the sum.
    pub weight: Weight,
}

/// The weights at which a reservation was made. Empty for a meter that is not a sum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Weights(Box<[WeightedPart]>);

impl Weights {
    /// The sum of these parts, which have different meters.
    pub fn new(mut parts: Vec<WeightedPart>) -> Self {
        parts.retain(|part| part.weight.0 > 0);
        parts.sort_unstable_by_key(|part| (part.weight, part.meter));
        Self(parts.into_boxed_slice())
    }

    /// Whether there are no parts.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The parts that cost something, the cheapest first.
    pub(super) fn parts(&self) -> &[WeightedPart] {
        &self.0
    }

    /// The sum, rounded up. `pick` chooses the number that counts in each amount.
    pub fn sum(&self, amounts: &[Amount], pick: impl Fn(&Amount) -> u64) -> u64 {
        let amount = |meter: u8| amounts.get(usize::from(meter)).map_or(0, &pick);
        Weight::sum(self.0.iter().map(|part| (part.weight, amount(part.meter))))
    }

    /// Lowers the amounts until their sum is at most `sum_max`. Each part keeps its `at_least`, and
    /// the rest goes to the cheapest parts first.
    ///
    /// For example, 100 units at the weight 1 and 100 at the weight 2 must fit 160, and each needs
    /// at least 10. They become 100 and 30.
    pub(super) fn fit(&self, amounts: &mut [Amount], sum_max: u64) {
        let min_amount = |requested: &Amount| requested.at_least.min(requested.amount);
        let mut spare_billionths = Weight::ONE.scale(sum_max);
        for part in self.parts() {
            let needed = amounts.get(usize::from(part.meter)).map_or(0, min_amount);
            spare_billionths = spare_billionths.saturating_sub(part.weight.scale(needed));
        }

        for part in self.parts() {
            let Some(requested) = amounts.get_mut(usize::from(part.meter)) else { continue };
            let needed = min_amount(requested);
            let affordable =
                u64::try_from(spare_billionths / u128::from(part.weight.0)).unwrap_or(u64::MAX);
            let extra = affordable.min(requested.amount - needed);
            requested.amount = needed + extra;
            spare_billionths -= part.weight.scale(extra);
        }
    }
}

#[cfg(all(test, not(table_model)))]
mod tests;
