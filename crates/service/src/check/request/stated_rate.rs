//! A rate that a request states in place of the policy's. The policy still says which limits apply,
//! by which keys they count, and when they are charged.
//!
//! - An *item* is one thing that a client asks for, such as a check (`check/request.rs`).
//! - A *part* is one of several requests that an item checks together: all are charged, or none.
//! - A *charge* is the cost of a request on one counter, with its quota (`engine/charge.rs`).

use tollkeeper_engine::charge::{CHARGES_MAX, Charge};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::quota::{Kind, Quota};
use tollkeeper_engine::time::Nanos;

use super::{Operation, Requests};

/// A number of units per fixed window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatedRate {
    /// The units. 0 blocks the request.
    pub units: u32,
    /// The length of the window.
    pub window_secs: u32,
}

impl StatedRate {
    /// Replaces the quotas of fixed windows. Other kinds and blocked keys stay as they are.
    #[cold]
    pub(super) fn apply(self, charges: &mut [Charge]) {
        let window = Nanos::from_secs(self.window_secs.into());
        for charge in charges {
            let Quota::Fixed(fixed) = charge.quota else { continue };
            let quota = Quota::fixed(self.units.into(), window, fixed.align());
            charge.quota = quota.unwrap_or(Quota::Blocked(Kind::Fixed));
            // A counter stays valid if its units change, but not if its window does.
            if window != fixed.window() {
                charge.key = Key::from_words(charge.key.words().map(|word| word ^ window.get()));
            }
        }
    }
}

/// Gives all charges on one counter the smallest of their quotas. The parts of a check may differ
/// in their rates or tiers, and the engine would refuse two quotas for one counter.
pub(super) fn agree_on_quotas(charges: &mut [Charge]) {
    if charges.len() > CHARGES_MAX {
        return;
    }

    let counts = |charge: &Charge| charge.quota.storage() != CounterStorage::None;
    for index in 0..charges.len() {
        let charge = charges[index];
        let same = charges.iter().filter(|other| other.key == charge.key && counts(other));
        let smallest = same.map(|other| other.quota).min_by_key(Quota::limit);
        charges[index].quota = smallest.filter(|_| counts(&charge)).unwrap_or(charge.quota);
    }
}

impl Requests {
    /// Sets the rate of one part of a check or an amendment. An amendment has only part 0. The item
    /// must not be resolved yet.
    pub fn set_rate(&mut self, index: usize, part: usize, rate: StatedRate) {
        let parts = match self.items.get(index).map(|item| &item.operation) {
            Some(Operation::Check { parts, .. }) => parts.clone(),
            Some(Operation::Amend { part, .. }) => *part..part + 1,
            _ => return,
        };
        if let Some(part) = self.parts[parts].get_mut(part) {
            part.rate = Some(rate);
        }
    }
}
