//! The leader *refuses* a command if the table or the memory has no capacity for it. Unlike a
//! denial, that says nothing about a quota.
//!
//! It weighs the [`Demand`] of each group against the [`Headroom`], and writes the result into the
//! entry. So all nodes refuse the same commands, however much memory each one has.

use tollkeeper_engine::billing::totals::{Note, has_capacity_everywhere};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::group::{ALLOWANCE_INDEXES, COMMANDS_MAX, Command, Group, Operands};
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::state::State;
use tollkeeper_engine::state::headroom::{Demand, Headroom};
use tollkeeper_engine::table::Table;
use tollkeeper_engine::time::Now;

use crate::formats::entry::{COMMANDS_PER_ENTRY, ProposedGroup, decode_group};
use crate::formats::versions::BILLING_RULES;

use super::UNAPPLIED_MAX;

/// The most new counters that entries on their way may bring. The table has not counted them yet.
const UNCOUNTED_KEYS_MAX: u64 = (UNAPPLIED_MAX * COMMANDS_PER_ENTRY) as u64;

/// An estimate of the memory that a group needs, which saves decoding it. It counts each encoded
/// byte, and also each command, because equal commands are encoded once.
const DEMAND_OF_BYTE: usize = 32;
const DEMAND_OF_COMMAND: usize = 1024;

/// Says in a group how much memory there is for totals and request ids, unless that cannot matter.
/// The [allowance](tollkeeper_engine::allowance) is encoded as a refusal at a position that no
/// command has, so it refuses none of the group's requests.
pub(super) fn state_allowance(
    state: &State,
    headroom: &Headroom<'_>,
    proposed: &mut ProposedGroup,
) {
    proposed.refused.retain(|(position, _)| (*position as usize) < COMMANDS_MAX);
    let allowance = headroom.allowance();
    let may_have_ids = proposed.rules() >= BILLING_RULES;
    if !may_have_ids && has_capacity_everywhere(state.totals().bytes(), &allowance) {
        return;
    }

    if let Some((position, _)) =
        ALLOWANCE_INDEXES.into_iter().find(|(_, totals)| *totals == allowance.totals)
    {
        let refusal = Refusal::TableFull { limit: None, keys_max: allowance.max };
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
    proposed: &mut ProposedGroup,
    count: usize,
    now: Now,
) -> Demand {
    // A group comes here again if Raft rejected it, or its entry was full. The refusals of the
    // first time no longer count.
    proposed.refused.clear();

    let estimate = proposed.body.len() * DEMAND_OF_BYTE + count * DEMAND_OF_COMMAND;
    let estimate = Demand::of_heap(estimate as u64);
    if table.surely_has_capacity(UNCOUNTED_KEYS_MAX) && headroom.has_plenty(estimate) {
        headroom.add(estimate);
        return estimate;
    }

    let mut group = Group::default();
    let mut demand = Demand::default();
    // All nodes skip a malformed group, so it takes no memory.
    if decode_group(proposed.body.clone(), &mut group).is_err() {
        return demand;
    }

    let pinned = table.pin();
    for (position, (command, operands @ Operands { charges, .. })) in group.iter().enumerate() {
        // A check that charges nothing on a limit makes no counter there. Some limits have none.
        let may_charge = matches!(command, Command::Amend { .. } | Command::Reservation { .. });
        let needs_counter = |charge: &&Charge| {
            (may_charge || charge.cost > 0) && charge.quota.storage() != CounterStorage::None
        };
        let plain = headroom.state().plain_charges(charges, &pinned, now);
        let charges = pinned.needing_capacity(&plain, now).map(|(_, charge)| charge);
        let refusal = charges.filter(needs_counter).find_map(|charge| {
            let refusal = table.capacity_for(charge.limit, 1).err()?;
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
        headroom.is_for_account = matches!(command, Command::Notes { .. })
            && Note::decode(&mut { operands.calls }) == Some(Note::Account);
    }
    demand
}
