//! A *strict* limit serves nothing that it cannot bill: it has `keep` and
//! `when_unavailable = "deny"`.
//!
//! A single node or a leader refuses a command if a strict limit has no memory for its
//! [total](crate::totals::Total) (`admit_total` in `state/headroom/money.rs`). So a command that is
//! applied always gets that total, even if the memory has filled up since.
//!
//! For example, a new customer comes while the memory for totals is full. Another limit serves the
//! request, and records a [gap](crate::totals::Gap). A strict limit does not serve it.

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
        for (flag, number) in self.strict.iter().zip(0..) {
            flag.store(limits.contains(&LimitId(number)), Ordering::Relaxed);
        }
    }

    /// Whether a charge is enforced by a strict limit.
    pub(crate) fn is_strict(&self, charge: &Charge) -> bool {
        let flag = self.strict.get(usize::from(charge.limit.0));
        flag.is_some_and(|flag| flag.load(Ordering::Relaxed))
            && charge.effect != Effect::Shadow
            && self.enforces_strict_limits()
    }

    /// The [series](crate::totals::Series) of all strict limits.
    pub(crate) fn strict_series(&self) -> impl Iterator<Item = SeriesId> {
        let strict = self.strict.iter().zip(0..).filter(|(flag, _)| flag.load(Ordering::Relaxed));
        strict.filter_map(|(_, number)| self.series_of(LimitId(number)))
    }

    /// The memory for the total of a charge that is being applied. A strict limit was promised its
    /// total, so it has no bound. Any other gets what the leader has `stated`.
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

    /// How much memory the totals of a limit's API take, and may take. `None`: it has no totals.
    pub(crate) fn memory_of(&self, limit: LimitId, allowance: &Allowance) -> Option<ApiMemory> {
        lock(&self.head).memory_of(self.series_of(limit)?, allowance)
    }
}
