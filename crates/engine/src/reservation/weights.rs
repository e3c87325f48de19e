//! Fixed-point weighted sums of meters, used by both checks and reservations.
//!
//! For example, 101 input tokens at weight 0.25 and 10 output tokens at weight 2 add up to 45.25,
//! which counts as 46.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;

use super::amount::Amount;

/// A decimal factor, in billionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Weight(pub u64);

impl Weight {
    pub const DECIMALS: usize = 9;
    pub const ONE: Self = Self(1_000_000_000);
    /// The largest weight that a policy may specify.
    pub const MAX: Self = Self(1_000_000_000 * Self::ONE.0);

    /// Returns the sum of weight times amount, rounded up once. Saturates at `u64::MAX`.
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

/// One term of a weighted sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WeightedPart {
    /// An index into the reservation's amounts.
    pub meter: u8,
    pub weight: Weight,
}

/// The terms of a weighted sum, as of when the reservation was made. Empty if the meter is not a
/// sum.
///
/// The terms are in ascending order of weight, and no weight is zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Weights(Box<[WeightedPart]>);

impl Weights {
    /// Creates a sum from `parts`, which must have distinct meters.
    pub fn new(mut parts: Vec<WeightedPart>) -> Self {
        parts.retain(|part| part.weight.0 > 0);
        parts.sort_unstable_by_key(|part| (part.weight, part.meter));
        Self(parts.into_boxed_slice())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn parts(&self) -> &[WeightedPart] {
        &self.0
    }

    /// Returns the weighted sum, rounded up. `pick` selects the field of each [`Amount`].
    pub fn sum(&self, amounts: &[Amount], pick: impl Fn(&Amount) -> u64) -> u64 {
        let amount = |meter: u8| amounts.get(usize::from(meter)).map_or(0, &pick);
        Weight::sum(self.0.iter().map(|part| (part.weight, amount(part.meter))))
    }

    /// Reduces `amounts` so that their sum is at most `sum_max`. Each meter gets its minimum, even
    /// if that exceeds `sum_max`. The rest goes to the cheapest meters first.
    ///
    /// For example, 100 units at weight 1 and 100 at weight 2, each with a minimum of 10, fit into
    /// 160 as 100 and 30.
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
