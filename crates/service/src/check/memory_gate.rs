//! Enforces the memory budget on a standalone node. In a cluster, the leader does this.
//!
//! Measuring the headroom for every command would be slow. While memory is ample, charges pass
//! unchecked and each worker measures only at intervals. Once memory is tight, every command is
//! checked, and refused if it does not fit.

use tollkeeper_engine::batch::Operands;
use tollkeeper_engine::command::Command;
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::Now;

use super::error::CheckError;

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
    /// Returns whether this many charges may be applied without an exact check of the headroom.
    #[inline(always)]
    pub(super) fn has_ample_memory(
        &mut self,
        state: &State,
        charges: usize,
        pinned: &Pinned<'_>,
    ) -> bool {
        if pinned.table().is_tight() {
            return false;
        }
        match self.charges_left.checked_sub(charges) {
            Some(left) => self.charges_left = left,
            None => return self.measure_and_adjust(state, pinned),
        }
        true
    }

    /// Measures the headroom and schedules the next measurement. Returns whether memory is ample.
    #[cold]
    fn measure_and_adjust(&mut self, state: &State, pinned: &Pinned<'_>) -> bool {
        let headroom = state.headroom(pinned.table());
        self.growth_budget = headroom.growth_budget();
        self.charges_left =
            (headroom.percent_of_max(1) / CHARGE_BYTES).min(CHARGES_PER_MEASUREMENT) as usize;
        !pinned.table().is_tight()
    }

    /// Refuses `command` if there is no memory for it. An idempotent replay needs no memory, and is
    /// never refused.
    #[inline]
    pub(super) fn admit(
        &mut self,
        state: &State,
        command: Command,
        operands: Operands<'_>,
        pinned: &Pinned<'_>,
        now: Now,
        is_for_account: impl FnOnce() -> bool,
    ) -> Result<(), CheckError> {
        if self.has_ample_memory(state, operands.charges.len(), pinned) {
            return Ok(());
        }

        let mut headroom = state.headroom(pinned.table());
        self.growth_budget = headroom.growth_budget();
        headroom.is_for_account = is_for_account();
        let is_completed = || command.id().is_some_and(|id| state.is_completed(id, now.time));
        match headroom.admit(command, operands, pinned, now) {
            Err(refusal) if !is_completed() => Err(CheckError::Refused(refusal)),
            _ => Ok(()),
        }
    }
}
