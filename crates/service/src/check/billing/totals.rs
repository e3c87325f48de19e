//! Completes the [totals](tollkeeper_engine::billing::totals) of a decided request: adds the units
//! of direct checks, and records missing names and gaps.

use tollkeeper_engine::batch::Outcome;
use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::totals::{
    TotalsEvent, has_capacity_everywhere, is_billed, to_epoch_secs, units_of_check,
};
use tollkeeper_engine::chain::is_all_blocked;
use tollkeeper_engine::charge::{Charge, Effect};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_policy::{Limit, Scratch};

use crate::check::memory_gate::MemoryGate;
use crate::check::request::{AppliedCharges, ItemView, WithRequest};
use crate::{LoadedPolicy, Service};

use super::mode_gaps::{
    emit_skipped_gaps, record_blocked_retroactive_gap, record_shadow_overrun_gap,
    record_unbilled_gaps,
};
use super::names::{Namer, emit_missing_names, unnamed_charges};

/// Adds a direct check to the totals, which is needed because direct checks bypass `State::apply`.
/// `limits` holds the index of each charge's limit in the handle.
#[inline(always)]
pub(in crate::check) fn add_direct_to_totals(
    service: &Service,
    gate: &MemoryGate,
    applied_charges: AppliedCharges<'_>,
    limits: &[u16],
    decision: &Decision,
    loaded: &LoadedPolicy,
) {
    let AppliedCharges { handle, charges, readings, with_request } = applied_charges;
    let state = &service.state;
    let now = decision.now;
    let second = to_epoch_secs(now.calendar());

    for (position, ((charge, reading), index)) in
        charges.iter().zip(readings).zip(limits).enumerate()
    {
        let Some(limit) = handle.limits().get(usize::from(*index)) else { continue };
        let units = units_of_check(charge, reading, decision.verdict);
        if is_blocked_retroactive(charge, charges) {
            let namer = Namer { handle, with_request, loaded, now };
            record_blocked_retroactive_gap(service.deferred_writes(), &namer, position, charge);
        } else if units == 0 {
            if is_shadow_overrun(charge, reading) && decision.verdict == Verdict::Allow {
                let namer = Namer { handle, with_request, loaded, now };
                record_shadow_overrun_gap(service.deferred_writes(), &namer, position, charges);
            }
        } else if limit.retention.keep.is_some()
            && is_billed(charge, decision.verdict)
            && !state.try_add_to_last_total(charge.key, units, second, limit.keys.shown_parts)
        {
            let namer = Namer { handle, with_request, loaded, now };
            add_to_new_total(service, gate, &namer, position, *charge, limit, units);
        }
    }
}

/// Adds a charge whose total may not exist yet, or may have no name.
#[cold]
fn add_to_new_total(
    service: &Service,
    gate: &MemoryGate,
    namer: &Namer<'_>,
    position: usize,
    charge: Charge,
    limit: &Limit,
    units: u64,
) {
    let Namer { handle, with_request, loaded, now } = *namer;
    let totals = service.state.totals();
    let mut growth_budget = gate.growth_budget;
    if !has_capacity_everywhere(totals.bytes(), &growth_budget) {
        with_request(position, &mut |request| {
            growth_budget.is_for_account =
                handle.has_recorded_account(request, &loaded.context(now))
        });
    }
    let command = BillingCommand::PostCharge { charge: &charge, units, now, growth_budget };
    service.state.apply_billing(command);

    let lacks_name = totals
        .with_customer(charge.key, |customer| customer.name_mask != Some(limit.keys.shown_parts));
    if lacks_name == Some(true) {
        namer.emit_name(position, charge.key, limit, &mut |event| {
            service.state.apply_billing(BillingCommand::Event(event, now, growth_budget))
        });
    }
}

/// Records the names and gaps that applying the command could not record. Call it after each
/// outcome while totals are in use.
#[inline(never)]
pub(in crate::check) fn after_outcome(
    service: &Service,
    scratch: &mut Scratch,
    item: ItemView<'_>,
    outcome: usize,
    loaded: &LoadedPolicy,
) {
    let totals = service.state.totals();
    let Some(handle) = item.handle(loaded) else { return };
    if !handle.limits().has_totals() || !item.is_charging() {
        return;
    }

    if !service.is_in_cluster() && unnamed_charges(item, handle, totals).next().is_some() {
        let now = service.now();
        emit_missing_names(item, loaded, totals, now, &mut |event| {
            service.state.apply_billing(BillingCommand::Event(event, now, GrowthBudget::default()))
        });
    }

    let charges = item.operands().charges;
    let with_request: WithRequest<'_> = &|position, visit| item.with_request(Some(position), visit);
    let deferred_writes = service.deferred_writes();
    match item.requests.outcomes.list[outcome] {
        Outcome::Decided(Decision { verdict: Verdict::Allow, now, .. }) => {
            let readings = item.requests.outcomes.readings(outcome);
            for (position, (charge, reading)) in charges.iter().zip(readings).enumerate() {
                // Only a limit in shadow mode allows a retroactive cost while it is blocked.
                if is_shadow_overrun(charge, reading) || is_blocked_retroactive(charge, charges) {
                    let namer = Namer { handle, with_request, loaded, now };
                    record_shadow_overrun_gap(deferred_writes, &namer, position, charges);
                }
            }
        }
        Outcome::Decided(Decision { now, .. }) => {
            for (position, charge) in charges.iter().enumerate() {
                if is_blocked_retroactive(charge, charges) {
                    let namer = Namer { handle, with_request, loaded, now };
                    record_blocked_retroactive_gap(deferred_writes, &namer, position, charge);
                }
            }
            return;
        }
        // If the report went through the log, its own entry already contains these gaps.
        Outcome::Amended(_)
            if !item.skipped_limits().is_empty() && item.log_position().is_none() =>
        {
            let record = &mut |event: TotalsEvent<'_>| deferred_writes.enqueue_event(event);
            emit_skipped_gaps(item, loaded, totals, service.now(), record);
        }
        Outcome::Amended(_) => {}
        _ => return,
    }
    record_unbilled_gaps(deferred_writes, item, loaded, scratch);
}

/// Returns whether a shadow limit let units pass that did not fit, and so were not counted.
#[inline]
fn is_shadow_overrun(charge: &Charge, reading: &Reading) -> bool {
    !reading.fits
        && reading.effect == Effect::Shadow
        && charge.cost > 0
        && !charge.on.is_charged_after_serving()
}

/// Returns whether `charge` is a retroactive cost on a blocked quota, which has no window to count
/// it in.
#[inline(always)]
fn is_blocked_retroactive(charge: &Charge, charges: &[Charge]) -> bool {
    is_all_blocked(charge, charges) && charge.on.is_retroactive() && charge.cost > 0
}
