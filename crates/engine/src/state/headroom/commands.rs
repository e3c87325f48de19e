//! Finds the memory that a command may add, and the [`DemandClass`] of each part: its counters, its
//! usage totals, and its reservation or permit.

use alloc::vec::Vec;

use crate::batch::Operands;
use crate::billing::totals::{Customer, Window};
use crate::charge::{Amend, Charge};
use crate::command::Command;
use crate::decision::{Refusal, Shortage, Verdict};
use crate::growth_budget::TotalsHeadroom;
use crate::kinds::CounterStorage;
use crate::metered::lock;
use crate::reservation::{Reservations, Step};
use crate::session::{PERMIT_BYTES, RequestId};
use crate::table::{DecisionClock, Footprint, Pinned, Table};
use crate::time::Now;

use super::DemandClass::{self, Billed, Growth, LimitReserve, NewKey, SessionReserve, SmallGrowth};
use super::{HEAP_COPIES, Headroom, MemoryDemand};

/// How far the free space in the pools may exceed the ceiling of [`DemandClass::LimitReserve`].
const LAST_BLOCKS_BYTES: u64 = 128 << 10;

impl Headroom<'_> {
    /// Admits a command, and returns the memory that it may add. `is_for_account` tells whether an
    /// operator has recorded the command's account. The caller must hold none of the state's locks.
    ///
    /// # Errors
    ///
    /// Fails if there is no memory for the command. Its demand is then not counted, but any
    /// counters that it drew from a reserve count against that reserve until this `Headroom` is
    /// dropped.
    pub fn admit(
        &mut self,
        command: Command,
        operands @ Operands { charges, step, .. }: Operands<'_>,
        is_for_account: bool,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<MemoryDemand, Refusal> {
        // The units added to each counter, or `None` for the cost of each charge.
        let units = match (command, step) {
            (Command::Check { .. }, _) => None,
            (Command::Amend { amend: Amend::AddCost | Amend::Late(_), .. }, _) => None,
            (Command::Amend { amend: Amend::Add(units) | Amend::Set(units), .. }, _) => Some(units),
            (_, Some(Step::Reserve { amounts, .. })) => {
                Some(amounts.iter().map(|meter| meter.amount).fold(1, u64::max))
            }
            _ => return Ok(MemoryDemand::default()),
        };
        let state = self.state;
        let amend = if let Command::Amend { amend, .. } = command { Some(amend) } else { None };
        let heap = MemoryDemand::from_heap(self.heap_bytes(command, charges, step));

        let mut demand = heap;
        let mut has_new_counter = false;
        // The limit of the first new counter that does not fit, or else of the last existing one.
        let (mut full_limit, mut lacks_new_counter) = (None, false);
        let plain = state.plain_charges(charges, pinned, now);
        for (index, charge) in pinned.charges_needing_capacity(&plain, now) {
            let link = &charges[index];
            let is_known = || is_for_account || state.billing.knows_customer(link, charges);
            if self.needs_total(command, link, charges, now) {
                // A request that was already served may use the memory for known customers.
                let was_served =
                    amend.is_some_and(|amend| amend == Amend::AddCost || amend.is_adjustment());
                demand += self.admit_total(link, was_served || is_known())?;
            }

            let growth = pinned.growth_for(charge, units.unwrap_or(charge.cost), now);
            let counter = MemoryDemand { pooled: growth.bytes, heap: 0 };
            let class = match growth.is_new_counter {
                true if state.totals().series_of(link.limit).is_some() && is_known() => Billed,
                true => NewKey,
                false if pinned.has_precharged_permit_left(charge, now) => SmallGrowth,
                false => Growth,
            };
            if !self.admit_counter(class, counter, charge, pinned.table()) && !lacks_new_counter {
                (full_limit, lacks_new_counter) = (Some(charge.limit), growth.is_new_counter);
            }
            demand += counter;
            has_new_counter |= growth.is_new_counter;
        }

        let class = if has_new_counter { Growth } else { SmallGrowth };
        if full_limit.is_none() && (self.admits(class, heap) || self.admits(SessionReserve, heap)) {
            self.add(demand);
            return Ok(demand);
        }

        // After a refusal, a request may be served even though it is over a limit. A denial needs
        // no memory, so admit a command that will be denied. A check with a new key is exempt,
        // because it is retried without the limit that is full.
        let denial_is_free = step.is_some() && !charges.iter().any(Charge::counts_denials);
        let prefers_denial = amend.is_none() && (!lacks_new_counter || denial_is_free);
        if prefers_denial && self.is_denied(operands, pinned, now) {
            return Ok(MemoryDemand::default());
        }
        Err(Refusal::TableFull { limit: full_limit, shortage: Shortage::Memory })
    }

    /// Returns the bytes that a command adds outside the table, for a reservation or for a permit
    /// that its session stores.
    fn heap_bytes(&self, command: Command, charges: &[Charge], step: Option<&Step>) -> u64 {
        let gets_permit = |charge: &Charge| charge.quota.storage() == CounterStorage::Permits;
        match (command, step) {
            (Command::Check { id: Some(id @ RequestId::Numbered { .. }), .. }, _)
                if charges.iter().any(gets_permit)
                    && self.state.sessions.lock(id).grows_by_permit() =>
            {
                PERMIT_BYTES
            }
            (Command::Reservation { .. }, Some(Step::Reserve { amounts, .. })) => {
                Reservations::bytes_of_new(amounts.len(), charges.len())
            }
            _ => 0,
        }
    }

    /// Admits `more` for the counter of `charge` in `class`, or else draws one counter from the
    /// limit's reserve. Returns false if neither fits.
    fn admit_counter(
        &mut self,
        class: DemandClass,
        more: MemoryDemand,
        &Charge { limit, quota, .. }: &Charge,
        table: &Table,
    ) -> bool {
        let budget = &self.state.budget;
        if class == NewKey {
            budget.reserves().update_unused(table);
        }
        if self.admits(class, more) {
            return true;
        }

        // Unlike `self.needed`, `needed_now` excludes the memory that is counted in advance for
        // future permits. That estimate jumps when a larger concurrency limit issues its first
        // permit, even though existing counters cannot hold that many permits.
        let (pooled, heap) =
            (table.needed_now() + self.added.pooled + more.pooled, self.needed.heap);
        let ceiling = self.ceiling(LimitReserve);
        // The rest of a pool's last block may exceed the ceiling, because it is allocated whether
        // it is used or not.
        let used_max =
            (ceiling + LAST_BLOCKS_BYTES).min(self.max.saturating_sub(budget.billing_reserve()));
        let index = self.from_reserves.iter().position(|(other, _)| *other == limit);
        let keys = table.keys_of(limit) + index.map_or(0, |index| self.from_reserves[index].1) + 1;
        let key_bytes = Footprint::key_bytes(quota.kind(), quota.limit());

        let fits = self.table_copies * pooled.total() + HEAP_COPIES * heap <= ceiling
            && self.usage_for(MemoryDemand { pooled, heap }) <= used_max
            && keys * key_bytes <= budget.reserves().bytes_of(limit);
        match index {
            _ if !fits => {}
            Some(index) => self.from_reserves[index].1 += 1,
            None => self.from_reserves.push((limit, 1)),
        }
        fits
    }

    /// Returns whether a command, or the request that it allows, may need a new total on a strict
    /// limit (see [`crate::billing::totals_store`]). A customer with a total in the current window
    /// is admitted for the totals of the whole chain.
    fn needs_total(&self, command: Command, link: &Charge, charges: &[Charge], now: Now) -> bool {
        let may_cost = match command {
            Command::Check { .. } => link.cost > 0 || link.on.is_charged_after_serving(),
            Command::Amend { amend: Amend::Set(_), .. } => false,
            _ => true,
        };
        may_cost
            && self.state.totals().is_strict(link)
            && Window::resolved_for(link).is_some()
            && !self.state.billing.has_current_total(link, charges, now)
    }

    /// Returns the memory for a new total, or fails if the API has none for such a customer.
    fn admit_total(&self, link: &Charge, is_known: bool) -> Result<MemoryDemand, Refusal> {
        let (totals, growth_budget) = (self.state.totals(), self.growth_budget());
        let Some(mut memory) = totals.api_memory(link.limit, &growth_budget) else {
            return Ok(MemoryDemand::default());
        };
        let needed = if is_known {
            TotalsHeadroom::Known
        } else {
            // Admitted commands that are not applied yet may also be for unknown customers.
            memory.used += self.added.heap;
            TotalsHeadroom::Any
        };
        if memory.headroom(growth_budget.totals) > needed {
            return Err(Refusal::TableFull { limit: Some(link.limit), shortage: Shortage::Memory });
        }

        let first = Customer::bytes_with(1);
        let bytes = if totals.has_totals(link.key) { Customer::growth_max(first) } else { first };
        Ok(MemoryDemand::from_heap(bytes))
    }

    /// Returns whether the table denies a check, or the smallest amount that a reservation accepts.
    fn is_denied(&self, operands: Operands<'_>, pinned: &Pinned<'_>, now: Now) -> bool {
        let (charges, mut smallest_step) = (operands.charges, operands.step.cloned());
        if let Some(Step::Reserve { amounts, .. }) = &mut smallest_step {
            for meter in amounts.iter_mut() {
                meter.amount = meter.at_least.min(meter.amount);
            }
        }
        let requested_charges = smallest_step
            .map(|step| lock(&self.state.reservations).max_charges(&step, charges, pinned, now));

        let charges =
            &self.state.plain_charges(requested_charges.as_deref().unwrap_or(charges), pinned, now);
        let peeked = pinned.peek(charges, &mut DecisionClock::at(now), &mut Vec::new());
        peeked.is_ok_and(|decision| decision.verdict == Verdict::Deny)
    }
}
