//! Enforces the memory budget on a standalone node. In a cluster, the leader does this.
//!
//! Measuring the headroom for every command would be slow. While memory is ample, charges pass
//! unchecked and each worker measures only at intervals. Once memory is tight, every command is
//! checked, and refused if it does not fit.

use tollkeeper_engine::billing::totals::has_capacity_everywhere;
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::{DecisionClock, Pinned};
use tollkeeper_engine::time::Now;

use super::billing::names::{is_for_account, lacks_name, needs_account_priority};
use super::error::CheckError;
use super::request::{ItemView, ServiceView};

/// The maximum number of charges between two measurements. The interval is shorter if this many
/// could use more than 1% of the memory budget.
const CHARGES_PER_MEASUREMENT: u64 = 256;

/// Roughly the most memory that one charge adds: a new counter with its preallocated permits.
const CHARGE_BYTES: u64 = 4096;

/// One worker's check of commands against the memory budget.
#[derive(Default)]
pub(super) struct MemoryGate {
    /// How many charges may pass before the next measurement.
    charges_left: usize,
    /// The memory available for totals and idempotency keys, as of the last measurement.
    pub(super) growth_budget: GrowthBudget,
}

impl MemoryGate {
    /// The fast path of [`Self::admit`]. Returns whether this many charges may be applied with
    /// [`Self::growth_budget`], whatever the request. `false` leaves the next
    /// measurement to `admit`.
    #[inline(always)]
    pub(super) fn try_admit(&mut self, state: &State, charges: usize, pinned: &Pinned<'_>) -> bool {
        let totals = state.totals();
        let is_ample = charges <= self.charges_left
            && !pinned.table().is_tight()
            && (!totals.is_in_use()
                || has_capacity_everywhere(totals.bytes(), &self.growth_budget));
        if is_ample {
            self.charges_left -= charges;
        }
        is_ample
    }

    /// Refuses `item` if there is no memory for it, and otherwise sets the `budget` that the item is
    /// applied with.
    #[inline]
    pub(super) fn admit<F: FnMut() -> Now>(
        &mut self,
        state: &State,
        item: ItemView<'_>,
        view: ServiceView<'_>,
        clock: &DecisionClock<F>,
        budget: &mut GrowthBudget,
    ) -> Result<(), CheckError> {
        let totals = state.totals();
        self.check_headroom(state, item, view.pinned, clock, || {
            lacks_name(item, view.loaded, totals) && is_for_account(item, view.loaded)
        })?;
        *budget = self.growth_budget;
        if totals.is_in_use() && needs_account_priority(item, view.loaded, totals, budget) {
            budget.is_for_account = true;
        }
        Ok(())
    }

    /// Refuses `item` if there is no memory for it. An idempotent replay needs no memory, and is
    /// never refused.
    pub(super) fn check_headroom<F: FnMut() -> Now>(
        &mut self,
        state: &State,
        item: ItemView<'_>,
        pinned: &Pinned<'_>,
        clock: &DecisionClock<F>,
        is_for_account: impl FnOnce() -> bool,
    ) -> Result<(), CheckError> {
        let was_tight = pinned.table().is_tight();
        if !was_tight && let Some(left) = self.charges_left.checked_sub(item.charges().len()) {
            self.charges_left = left;
            return Ok(());
        }

        let mut headroom = state.refresh_headroom(pinned.table());
        self.growth_budget = headroom.growth_budget();
        if !was_tight {
            self.charges_left =
                (headroom.percent_of_max(1) / CHARGE_BYTES).min(CHARGES_PER_MEASUREMENT) as usize;
            if !pinned.table().is_tight() {
                return Ok(());
            }
        }

        let now = clock.now();
        let is_completed = || item.id().is_some_and(|id| state.is_completed(id, now.time));
        match headroom.admit(item.command(), item.operands(), is_for_account(), pinned, now) {
            Err(refusal) if !is_completed() => Err(CheckError::Refused(refusal)),
            _ => Ok(()),
        }
    }
}
