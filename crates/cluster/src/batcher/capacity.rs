//! The leader's capacity checks on command batches.
//!
//! A command is *refused* if the table or the memory budget has no capacity for it. Unlike a
//! denial, a refusal says nothing about a quota. Replicas would diverge if each checked its own
//! memory during apply. The leader therefore compares each batch's [`MemoryDemand`] with the
//! [`Headroom`] before proposing, and records the refusals in the entry.

use std::num::NonZeroU64;

use tollkeeper_engine::batch::{
    COMMANDS_MAX, Command, CommandBatch, GROWTH_BUDGET_INDEXES, Operands,
};
use tollkeeper_engine::billing::totals::{TotalsEvent, has_capacity_everywhere};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Refusal, Shortage};
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::state::State;
use tollkeeper_engine::state::headroom::{Headroom, MemoryDemand};
use tollkeeper_engine::table::Table;
use tollkeeper_engine::time::Now;

use crate::formats::command_batch::templates;
use crate::formats::entry::{ProposedBatch, decode_batch};
use crate::formats::versions::IDEMPOTENCY_KEYS_APPLY_VERSION;

use super::in_flight;

/// Capacity set aside for the counters that unapplied entries may add, which the table has not
/// counted yet.
const UNCOUNTED_KEYS_MAX: u64 = in_flight::COMMANDS_MAX as u64;

/// With `DEMAND_PER_COMMAND`, estimates a batch's memory demand in bytes without decoding the
/// batch. A run of identical checks is encoded as one record, and counts as one command.
const DEMAND_PER_BYTE: usize = 32;
const DEMAND_PER_COMMAND: usize = 1024;

/// Records in `proposed` how much memory is available for totals and idempotency keys, unless that
/// cannot affect the batch.
///
/// The growth budget is encoded as a refusal at a position beyond all commands, so it refuses no
/// command.
pub(super) fn set_growth_budget(
    state: &State,
    headroom: &Headroom<'_>,
    proposed: &mut ProposedBatch,
) {
    proposed.refused.retain(|(position, _)| (*position as usize) < COMMANDS_MAX);
    let growth_budget = headroom.growth_budget();
    let may_have_ids = proposed.required_version() >= IDEMPOTENCY_KEYS_APPLY_VERSION;
    if !may_have_ids && has_capacity_everywhere(state.totals().bytes(), &growth_budget) {
        return;
    }

    if let Some((position, _)) =
        GROWTH_BUDGET_INDEXES.into_iter().find(|(_, totals)| *totals == growth_budget.totals)
    {
        let shortage = Shortage::from_word(growth_budget.max_bytes.map_or(0, NonZeroU64::get));
        proposed.refused.push((position as u32, Refusal::TableFull { limit: None, shortage }));
    }
}

/// Records a refusal for each command that may not fit in the table or in memory. Returns the
/// memory demand of the other commands, which is also added to `headroom`.
pub(super) fn refuse_without_capacity(
    table: &Table,
    headroom: &mut Headroom<'_>,
    proposed: &mut ProposedBatch,
    count: usize,
    now: Now,
) -> MemoryDemand {
    // A batch is checked again if Raft rejected its entry, or if it did not fit in the entry.
    proposed.refused.clear();

    let estimate = proposed.body.len() * DEMAND_PER_BYTE + count * DEMAND_PER_COMMAND;
    let estimate = MemoryDemand::from_heap(estimate as u64);
    let limits = templates(&proposed.body).map(|template| template.limit);
    if table.has_ample_capacity_in(limits, UNCOUNTED_KEYS_MAX) && headroom.is_ample_with(estimate) {
        headroom.add(estimate);
        return estimate;
    }

    let mut batch = CommandBatch::default();
    let mut demand = MemoryDemand::default();
    // All nodes skip a malformed batch, so it needs no memory.
    if decode_batch(proposed.body.clone(), &mut batch).is_err() {
        return demand;
    }

    let pinned = table.pin();
    let mut is_for_account = false;
    for (position, (command, operands @ Operands { charges, .. })) in batch.iter().enumerate() {
        // A check with zero cost creates no counter, and some kinds of limit have no counters.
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
            None => headroom.admit(command, operands, is_for_account, &pinned, now),
        };
        match admitted {
            Ok(needed) => demand += needed,
            Err(refusal) => proposed.refused.push((position as u32, refusal)),
        }

        // An `Account` event applies to the next command.
        is_for_account = matches!(command, Command::TotalsEvents { .. })
            && TotalsEvent::decode(&mut { operands.payload }) == Some(TotalsEvent::Account);
    }
    demand
}
