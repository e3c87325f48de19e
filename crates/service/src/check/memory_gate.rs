//! How the threads of a single node keep to the budget of memory, without a look at it for each
//! check. In a cluster the leader does that.
//!
//! While there is plenty of free memory, [charges] pass untested, and it is measured only now and
//! then. Once memory is tight, each command is tested, and refused if it does not fit.
//!
//! [charges]: tollkeeper_engine::charge::Charge

use tollkeeper_engine::batch::Operands;
use tollkeeper_engine::command::Command;
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::Now;

use super::error::CheckError;

/// While there is plenty of memory, a thread looks at it after this many charges. It looks
/// earlier if they could take more than a hundredth of it.
const CHARGES_PER_MEASUREMENT: u64 = 256;

/// About the most that one charge takes: a new counter with the permits that it counts in advance.
const CHARGE_BYTES: u64 = 4096;

/// What one thread knows of the memory.
#[derive(Default)]
pub(super) struct MemoryGate {
    /// How many charges may pass before the next measurement.
    charges_left: usize,
    /// The memory for totals and request ids at the last measurement.
    pub(super) growth_budget: GrowthBudget,
}

impl MemoryGate {
    /// Whether there is so much memory that these charges need not be admitted.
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

    /// Measures the free memory. Returns whether there is plenty.
    #[cold]
    fn measure_and_adjust(&mut self, state: &State, pinned: &Pinned<'_>) -> bool {
        let headroom = state.headroom(pinned.table());
        self.growth_budget = headroom.growth_budget();
        self.charges_left =
            (headroom.percent_of_max(1) / CHARGE_BYTES).min(CHARGES_PER_MEASUREMENT) as usize;
        !pinned.table().is_tight()
    }

    /// Refuses a command for which there is no memory.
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
        // A request that was done before takes no more memory.
        let is_completed = || command.id().is_some_and(|id| state.is_completed(id, now.time));
        match headroom.admit(command, operands, pinned, now) {
            Err(refusal) if !is_completed() => Err(CheckError::Refused(refusal)),
            _ => Ok(()),
        }
    }
}
