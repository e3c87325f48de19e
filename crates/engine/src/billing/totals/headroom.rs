//! How the APIs share the memory for [totals].
//!
//! Each API that keeps totals has a [reserve](crate::state::headroom), which nothing else can take.
//! Beyond that it may have what the others leave, while the memory as a whole is not full.
//! *Strangers* are keys with neither totals nor a recorded account. They get only a part of either,
//! so that a flood of made-up keys leaves capacity for the [customers] of its own API too.
//!
//! For example, a state of at most 800 MB has 200 MB for totals: they get half, and each byte
//! counts twice. With two APIs, each has a reserve of 25 MB. While one stays within its reserve,
//! the other may take 175 MB, and gives totals to strangers until it has 140 MB.
//!
//! [totals]: crate::billing::totals::Total
//! [customers]: crate::billing::totals::Customer

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::growth_budget::{GrowthBudget, TotalsHeadroom};

use super::{SavedTotals, SeriesId};

/// The part of the state's maximum that all totals may take. The rest stays for counters.
const TOTALS_PERCENT: u64 = 50;

/// All reserves together are the memory for totals divided by this.
const RESERVES_DIVISOR: u64 = 4;

/// The part of an API's capacity up to which strangers get totals.
const UNKNOWN_CUSTOMERS_PERCENT: u64 = 80;
/// No API is near its capacity while totals take less than their memory divided by this.
const AMPLE_DIVISOR: u64 = 3;

/// The memory of one API's totals, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApiMemory {
    /// What the API's totals take now.
    pub used: u64,
    /// What the API can have, whatever the others take.
    pub reserve: u64,
    /// The API's capacity: what the other APIs leave it, and at least its reserve.
    pub capacity: u64,
}

impl ApiMemory {
    /// The memory for the totals of all APIs.
    pub fn total_capacity(growth_budget: &GrowthBudget) -> u64 {
        growth_budget.percent_of_max(TOTALS_PERCENT)
    }

    /// Strangers get totals while the API uses fewer bytes than this. `memory` is how full the
    /// memory as a whole is.
    pub fn unknown_customer_threshold(&self, memory: TotalsHeadroom) -> u64 {
        let capacity = if memory == TotalsHeadroom::Any { self.capacity } else { self.reserve };
        capacity / 100 * UNKNOWN_CUSTOMERS_PERCENT
    }

    /// What floods must leave free for the API: its unused reserve, or enough for its totals to
    /// double. Then each customer can get its next total, or a first one on another limit.
    pub fn billing_reserve(&self) -> u64 {
        let target_bytes = self.reserve.max(self.used.saturating_mul(2));
        target_bytes.min(self.capacity).saturating_sub(self.used)
    }

    /// Which new totals the API has capacity for.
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

/// The bytes of all series, summed up by API. It derives from the
/// [series](crate::billing::totals::Series), and is not stored.
#[derive(Clone, Debug, Default)]
pub struct ApiSums {
    /// For each series of an API that still keeps totals, the index of that API in `used`.
    api_of: BTreeMap<SeriesId, usize>,
    used: Vec<u64>,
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

    /// Divides the memory, and returns a function from a series to the memory of its API.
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
    /// Notes that the customers of a series have grown or shrunk.
    pub(crate) fn adjust_bytes(&mut self, id: SeriesId, difference: i64) {
        let Some(series) = self.series.get_mut(&id) else { return };
        let before = series.bytes;
        series.bytes = before.saturating_add_signed(difference);
        if let Some(sums) = &mut self.api_sums {
            sums.add(id, series.bytes.cast_signed() - before.cast_signed());
        }
    }

    /// The memory of each API that keeps totals, by its name.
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

    /// The memory of the API of a series, if that API keeps totals.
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

/// Whether every API is far from its capacity, given the bytes that all totals take.
pub fn has_capacity_everywhere(bytes: u64, growth_budget: &GrowthBudget) -> bool {
    growth_budget.totals == TotalsHeadroom::Any
        && bytes < growth_budget.percent_of_max(TOTALS_PERCENT) / AMPLE_DIVISOR
}
