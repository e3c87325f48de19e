//! The leader *refuses* a command if the table or the memory has no capacity for it. Unlike a
//! denial, that says nothing about a quota.
//!
//! It weighs the [`MemoryDemand`] of each group against the [`Headroom`], and writes the result into the
//! entry. So all nodes refuse the same commands, however much memory each one has.

use tollkeeper_engine::batch::{
    COMMANDS_MAX, Command, CommandBatch, GROWTH_BUDGET_INDEXES, Operands,
};
use tollkeeper_engine::billing::totals::{TotalsEvent, has_capacity_everywhere};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::state::State;
use tollkeeper_engine::state::headroom::{Headroom, MemoryDemand};
use tollkeeper_engine::table::Table;
use tollkeeper_engine::time::Now;

use crate::formats::entry::{COMMANDS_PER_ENTRY, ProposedBatch, decode_batch};
use crate::formats::versions::BILLING_APPLY_VERSION;

use super::UNAPPLIED_MAX;

/// The most new counters that entries on their way may bring. The table has not counted them yet.
const UNCOUNTED_KEYS_MAX: u64 = (UNAPPLIED_MAX * COMMANDS_PER_ENTRY) as u64;

/// An estimate of the memory that a group needs, which saves decoding it. It counts each encoded
/// byte, and also each command, because equal commands are encoded once.
const DEMAND_PER_BYTE: usize = 32;
const DEMAND_PER_COMMAND: usize = 1024;

/// Says in a group how much memory there is for totals and request ids, unless that cannot matter.
/// The [allowance](tollkeeper_engine::growth_budget) is encoded as a refusal at a position that no
/// command has, so it refuses none of the group's requests.
pub(super) fn set_growth_budget(
    state: &State,
    headroom: &Headroom<'_>,
    proposed: &mut ProposedBatch,
) {
    proposed.refused.retain(|(position, _)| (*position as usize) < COMMANDS_MAX);
    let growth_budget = headroom.growth_budget();
    let may_have_ids = proposed.required_version() >= BILLING_APPLY_VERSION;
    if !may_have_ids && has_capacity_everywhere(state.totals().bytes(), &growth_budget) {
        return;
    }

    if let Some((position, _)) =
        GROWTH_BUDGET_INDEXES.into_iter().find(|(_, totals)| *totals == growth_budget.totals)
    {
        let refusal = Refusal::TableFull { limit: None, keys_max: growth_budget.max_bytes };
        proposed.refused.push((position as u32, refusal));
    }
}

/// Marks those of a group's `count` commands for which the table or the memory may have no
/// capacity. Returns the memory that the other commands may take.
///
/// Only the leader refuses for lack of capacity, before it proposes. Applying an entry never does,
/// so all nodes apply the same.
pub(super) fn refuse_without_capacity(
    table: &Table,
    headroom: &mut Headroom<'_>,
    proposed: &mut ProposedBatch,
    count: usize,
    now: Now,
) -> MemoryDemand {
    // A group comes here again if Raft rejected it, or its entry was full. The refusals of the
    // first time no longer count.
    proposed.refused.clear();

    let estimate = proposed.body.len() * DEMAND_PER_BYTE + count * DEMAND_PER_COMMAND;
    let estimate = MemoryDemand::from_heap(estimate as u64);
    if table.has_ample_capacity(UNCOUNTED_KEYS_MAX) && headroom.is_ample_with(estimate) {
        headroom.add(estimate);
        return estimate;
    }

    let mut batch = CommandBatch::default();
    let mut demand = MemoryDemand::default();
    // All nodes skip a malformed group, so it takes no memory.
    if decode_batch(proposed.body.clone(), &mut batch).is_err() {
        return demand;
    }

    let pinned = table.pin();
    for (position, (command, operands @ Operands { charges, .. })) in batch.iter().enumerate() {
        // A check that charges nothing on a limit makes no counter there. Some limits have none.
        let may_charge = matches!(command, Command::Amend { .. } | Command::Reservation { .. });
        let needs_counter = |charge: &&Charge| {
            (may_charge || charge.cost > 0) && charge.quota.storage() != CounterStorage::None
        };
        let plain = headroom.state().plain_charges(charges, &pinned, now);
        let charges = pinned.charges_needing_capacity(&plain, now).map(|(_, charge)| charge);
        let refusal = charges.filter(needs_counter).find_map(|charge| {
            let refusal = table.check_capacity(charge.limit, 1).err()?;
            (!pinned.has_counter(charge)).then_some(refusal)
        });

        let admitted = match refusal {
            Some(refusal) => Err(refusal),
            None => headroom.admit(command, operands, &pinned, now),
        };
        match admitted {
            Ok(needed) => demand += needed,
            Err(refusal) => proposed.refused.push((position as u32, refusal)),
        }

        // This note concerns the command after it.
        headroom.is_for_account = matches!(command, Command::TotalsEvents { .. })
            && TotalsEvent::decode(&mut { operands.payload }) == Some(TotalsEvent::Account);
    }
    demand
}
