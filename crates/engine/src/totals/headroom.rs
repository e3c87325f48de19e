//! How the APIs share the memory for totals.
//!
//! Each API that keeps totals has a *reserve*, which nothing else can take. Beyond that it may have
//! what the others leave, while the memory as a whole is not full. *Strangers* are keys with
//! neither totals nor a recorded account. They get only a part of either, so that a flood of
//! made-up keys leaves capacity for the customers of its own API too.
//!
//! A *total* is what one key, a *customer*, has used of a limit in one calendar window
//! (`totals/mod.rs`).
//!
//! For example, a state of at most 800 MB has 200 MB for totals: they get half, and each byte
//! counts twice. With two APIs, each has a reserve of 25 MB. While one stays within its reserve,
//! the other may take 175 MB, and gives totals to strangers until it has 140 MB.

use alloc::collections::BTreeMap;

use crate::allowance::{Allowance, TotalsHeadroom};

use super::SavedTotals;

/// The part of the state's maximum that all totals may take. The rest stays for counters.
const TOTALS_PERCENT: u64 = 50;

/// All reserves together are the memory for totals divided by this.
const RESERVES_DIVISOR: u64 = 4;

/// The part of an API's capacity up to which strangers get totals.
const STRANGERS_PERCENT: u64 = 80;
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
    pub most: u64,
}

impl ApiMemory {
    /// Strangers get totals while the API uses fewer bytes than this. `memory` is how full the
    /// memory as a whole is.
    pub fn for_strangers(&self, memory: TotalsHeadroom) -> u64 {
        let capacity = if memory == TotalsHeadroom::Any { self.most } else { self.reserve };
        capacity / 100 * STRANGERS_PERCENT
    }

    /// Which new totals the API has capacity for.
    pub fn left(&self, memory: TotalsHeadroom) -> TotalsHeadroom {
        let for_known = if memory == TotalsHeadroom::None { self.reserve } else { self.most };
        if self.used < self.for_strangers(memory) {
            TotalsHeadroom::Any
        } else if self.used < for_known {
            TotalsHeadroom::Known
        } else {
            TotalsHeadroom::None
        }
    }
}

impl SavedTotals {
    /// The memory of each API that keeps totals, by its name.
    pub fn memory_by_api(&self, allowance: &Allowance) -> BTreeMap<&str, ApiMemory> {
        let keeping = self.series.values().filter(|series| series.ended_at.is_none());
        let mut used: BTreeMap<&str, u64> = keeping.map(|series| (&*series.api, 0)).collect();
        let mut of_former_apis = 0;
        for series in self.series.values() {
            match used.get_mut(&*series.api) {
                Some(bytes) => *bytes += series.bytes,
                None => of_former_apis += series.bytes,
            }
        }

        let capacity = allowance.part(TOTALS_PERCENT);
        let reserve = capacity / RESERVES_DIVISOR / used.len().max(1) as u64;
        let taken = of_former_apis + used.values().map(|used| reserve.max(*used)).sum::<u64>();
        let memory_of = |used: u64| {
            let of_others = taken - reserve.max(used);
            ApiMemory { used, reserve, most: capacity.saturating_sub(of_others).max(reserve) }
        };
        used.into_iter().map(|(api, used)| (api, memory_of(used))).collect()
    }
}

/// Whether every API is far from its capacity, given the bytes that all totals take.
pub fn has_capacity_everywhere(bytes: u64, allowance: &Allowance) -> bool {
    allowance.totals == TotalsHeadroom::Any
        && bytes < allowance.part(TOTALS_PERCENT) / AMPLE_DIVISOR
}
