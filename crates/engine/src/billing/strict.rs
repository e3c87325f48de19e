//! A *strict* limit serves nothing that it cannot bill: it has `keep` and
//! `when_unavailable = "deny"`.
//!
//! Whoever decides refuses a command if a strict limit has no memory for its total
//! (`state/headroom/money.rs`). So a command that is applied always gets that total, even if the
//! memory has filled up since.

use alloc::collections::BTreeSet;

use crate::allowance::Allowance;
use crate::charge::{Charge, Effect, LimitId};
use crate::sync::Ordering;
use crate::totals::{ApiMemory, SeriesId, Window};

use super::{Totals, lock};

impl Totals {
    /// Makes these limits strict, and no others. All nodes of a cluster must do that at the same
    /// entry.
    pub fn set_strict(&self, limits: &BTreeSet<LimitId>) {
        for (slot, number) in self.strict.iter().zip(0..) {
            slot.store(limits.contains(&LimitId(number)), Ordering::Relaxed);
        }
    }

    /// Whether a charge is enforced by a strict limit.
    pub(crate) fn is_strict(&self, charge: &Charge) -> bool {
        let slot = self.strict.get(usize::from(charge.limit.0));
        slot.is_some_and(|slot| slot.load(Ordering::Relaxed))
            && charge.effect != Effect::Shadow
            && self.has_format_7()
    }

    /// The series of all strict limits.
    pub(crate) fn strict_series(&self) -> impl Iterator<Item = SeriesId> {
        let strict = self.strict.iter().zip(0..).filter(|(slot, _)| slot.load(Ordering::Relaxed));
        strict.filter_map(|(_, number)| self.series_of(LimitId(number)))
    }

    /// The memory for the total of a charge that is being applied.
    pub(super) fn allowance_for(&self, charge: &Charge, stated: &Allowance) -> Allowance {
        if self.is_strict(charge) {
            Allowance { is_for_account: stated.is_for_account, ..Allowance::default() }
        } else {
            *stated
        }
    }

    /// Whether the key of a charge has a total for the window of this second.
    pub(crate) fn has_total_at(&self, charge: &Charge, second: u32) -> bool {
        self.series_of_total(charge.key, Window::at(charge, second)).is_some()
    }

    /// The memory of the API of a kept limit.
    pub(crate) fn memory_of(&self, limit: LimitId, allowance: &Allowance) -> Option<ApiMemory> {
        lock(&self.head).memory_of(self.series_of(limit)?, allowance)
    }
}
