//! Divides the memory for totals among APIs, so that a flood of keys on one API cannot stop another
//! API's billing.
//!
//! Each API with retained limits has an equal reserve. It can also use what the other APIs leave,
//! unless memory as a whole is full. An *unknown customer* is a key with neither totals nor a
//! recorded account. Unknown customers can fill only part of an API's capacity, so a flood of
//! made-up keys also leaves capacity for that API's real customers.
//!
//! For example, a state of at most 800 MB has 200 MB for totals: they get half, and each byte
//! counts twice. With two APIs, each has a reserve of 25 MB. While one API stays within its
//! reserve, the other can use 175 MB, and accepts unknown customers up to 140 MB.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::growth_budget::{GrowthBudget, TotalsHeadroom};

use super::{SavedTotals, SeriesId};

/// The percentage of the memory budget that totals may use. The rest is left for counters.
const TOTALS_PERCENT: u64 = 50;

/// The reserves of all APIs add up to the capacity for totals divided by this.
const RESERVES_DIVISOR: u64 = 4;

/// Unknown customers are refused once an API has used this percentage of its capacity.
const UNKNOWN_CUSTOMERS_PERCENT: u64 = 80;
/// While totals use less than their capacity divided by this, no API can be full.
const AMPLE_DIVISOR: u64 = 3;

/// The memory for one API's totals, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApiMemory {
    pub used: u64,
    /// The part that nothing else can take, neither other APIs nor the rest of the state.
    pub reserve: u64,
    /// The maximum that this API can use, given what the other APIs use or have reserved.
    pub capacity: u64,
}

impl ApiMemory {
    /// Returns the capacity for the totals of all APIs.
    pub fn total_capacity(growth_budget: &GrowthBudget) -> u64 {
        growth_budget.percent_of_max(TOTALS_PERCENT)
    }

    /// Returns the usage at which unknown customers are refused. `memory` is the headroom of the
    /// overall memory budget.
    pub fn unknown_customer_threshold(&self, memory: TotalsHeadroom) -> u64 {
        let capacity = if memory == TotalsHeadroom::Any { self.capacity } else { self.reserve };
        capacity / 100 * UNKNOWN_CUSTOMERS_PERCENT
    }

    /// Returns the bytes that a flood must leave free: enough for this API's totals to fill their
    /// reserve or to double, within their capacity. Each customer can then get its next total, or a
    /// first total on another limit.
    pub fn billing_reserve(&self) -> u64 {
        let target_bytes = self.reserve.max(self.used.saturating_mul(2));
        target_bytes.min(self.capacity).saturating_sub(self.used)
    }

    /// Returns which customers can get a new total. `memory` is the headroom of the overall memory
    /// budget.
    pub fn headroom(&self, memory: TotalsHeadroom) -> TotalsHeadroom {
        let for_known = if memory == TotalsHeadroom::None { self.reserve } else { self.capacity };
        if self.used < self.unknown_customer_threshold(memory) {
            TotalsHeadroom::Any
        } else if self.used < for_known {
            TotalsHeadroom::Known
        } else {
            TotalsHeadroom::None
        }
    }
}

/// The bytes used by each API's totals. Derived from the series, and not stored.
#[derive(Clone, Debug, Default)]
pub struct ApiSums {
    /// Indexes into `used`.
    api_of: BTreeMap<SeriesId, usize>,
    used: Vec<u64>,
    /// The bytes of APIs whose series have all ended. Such APIs have no reserve.
    former_api_bytes: u64,
}

impl ApiSums {
    fn new(totals: &SavedTotals) -> Self {
        let mut indexes = BTreeMap::new();
        for series in totals.series.values().filter(|series| series.ended_at.is_none()) {
            let next = indexes.len();
            indexes.entry(&series.api).or_insert(next);
        }

        let mut sums = Self { used: vec![0; indexes.len()], ..Self::default() };
        for (id, series) in &totals.series {
            sums.api_of.extend(indexes.get(&series.api).map(|index| (*id, *index)));
            sums.add(*id, series.bytes.cast_signed());
        }
        sums
    }

    fn add(&mut self, series: SeriesId, difference: i64) {
        let sum = match self.api_of.get(&series) {
            Some(index) => &mut self.used[*index],
            None => &mut self.former_api_bytes,
        };
        *sum = sum.saturating_add_signed(difference);
    }

    /// Returns a function that looks up the memory of a series' API.
    fn allocate(&self, growth_budget: &GrowthBudget) -> impl Fn(SeriesId) -> Option<ApiMemory> {
        let capacity = ApiMemory::total_capacity(growth_budget);
        let reserve = capacity / RESERVES_DIVISOR / self.used.len().max(1) as u64;
        let mut committed = self.former_api_bytes;
        for used in &self.used {
            committed += reserve.max(*used);
        }

        move |series| {
            let used = self.used[*self.api_of.get(&series)?];
            let of_others = committed - reserve.max(used);
            Some(ApiMemory {
                used,
                reserve,
                capacity: capacity.saturating_sub(of_others).max(reserve),
            })
        }
    }
}

impl SavedTotals {
    pub(crate) fn adjust_bytes(&mut self, id: SeriesId, difference: i64) {
        let Some(series) = self.series.get_mut(&id) else { return };
        let before = series.bytes;
        series.bytes = before.saturating_add_signed(difference);
        if let Some(sums) = &mut self.api_sums {
            sums.add(id, series.bytes.cast_signed() - before.cast_signed());
        }
    }

    /// Returns the memory of each API that has a series that has not ended.
    pub fn memory_by_api(&self, growth_budget: &GrowthBudget) -> BTreeMap<&str, ApiMemory> {
        let sums = ApiSums::new(self);
        debug_assert!(
            self.api_sums.as_ref().is_none_or(|running| running.used == sums.used),
            "the running sums follow the series"
        );
        let memory_of = sums.allocate(growth_budget);
        self.series
            .iter()
            .filter_map(|(id, series)| Some((&*series.api, memory_of(*id)?)))
            .collect()
    }

    pub(crate) fn api_memory(
        &mut self,
        series: SeriesId,
        growth_budget: &GrowthBudget,
    ) -> Option<ApiMemory> {
        if self.api_sums.is_none() {
            self.api_sums = Some(ApiSums::new(self));
        }
        self.api_sums.as_ref()?.allocate(growth_budget)(series)
    }
}

/// Returns true if totals of this size leave every API capacity for any customer. This is a fast
/// check, and false is inconclusive.
#[inline]
pub fn has_capacity_everywhere(bytes: u64, growth_budget: &GrowthBudget) -> bool {
    growth_budget.totals == TotalsHeadroom::Any
        && bytes < growth_budget.percent_of_max(TOTALS_PERCENT) / AMPLE_DIVISOR
}
