//! Rates that a request supplies in place of the policy's.
//!
//! The policy still determines which limits apply, what their keys are and when they are charged.
//! With `fixed = "100/min"`, a request that states 20 units per 60 seconds uses the same counter
//! with a quota of 20. A request that states 20 units per 10 seconds uses another counter.

use tollkeeper_engine::charge::{CHARGES_MAX, Charge};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::quota::{Kind, Quota};
use tollkeeper_engine::time::Nanos;

/// A number of units per fixed window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestRate {
    /// 0 blocks the request.
    pub units: u32,
    pub window_secs: u32,
}

impl RequestRate {
    /// Replaces the quota of each fixed-window charge. Other kinds and blocked keys are unchanged.
    pub(super) fn apply(self, charges: &mut [Charge]) {
        let window = Nanos::from_secs(self.window_secs.into());
        for charge in charges {
            let Quota::Fixed(fixed) = charge.quota else { continue };
            let quota = Quota::fixed(self.units.into(), window, fixed.align());
            charge.quota = quota.unwrap_or(Quota::Blocked(Kind::Fixed));
            // A counter stays valid if its quota changes, but not if its window does.
            if window != fixed.window() {
                charge.key = Key::from_words(charge.key.to_words().map(|word| word ^ window.get()));
            }
        }
    }
}

/// Gives all charges on the same counter the smallest of their quotas.
///
/// The parts of a check may differ in rate or tier, and the engine refuses two quotas for one
/// counter.
pub(super) fn unify_quotas(charges: &mut [Charge]) {
    if charges.len() > CHARGES_MAX {
        return;
    }

    let has_counter = |charge: &Charge| charge.quota.storage() != CounterStorage::None;
    for index in 0..charges.len() {
        let charge = charges[index];
        let same = charges.iter().filter(|other| other.key == charge.key && has_counter(other));
        let smallest = same.map(|other| other.quota).min_by_key(Quota::limit);
        charges[index].quota = smallest.filter(|_| has_counter(&charge)).unwrap_or(charge.quota);
    }
}
