//! Completes the [totals](tollkeeper_engine::billing::totals) of a request that was decided. It counts
//! [direct checks](crate::check::direct) in them, and finds those that need a name or a gap.

use tollkeeper_engine::allowance::Allowance;
use tollkeeper_engine::billing::totals::{
    Note, has_capacity_everywhere, is_billed, seconds_of, units_of_check,
};
use tollkeeper_engine::chain::is_all_blocked;
use tollkeeper_engine::charge::{Charge, Effect};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::group::Outcome;
use tollkeeper_policy::{Limit, Scratch};

use crate::check::gate::Gate;
use crate::check::request::{Charged, ItemView, WithRequest};
use crate::{LoadedPolicy, Service};

use super::mode_gaps::{
    emit_skipped_gaps, note_beyond_shadow, note_blocked_past_use, note_unbilled,
};
use super::names::{Namer, name_totals, unnamed};

/// Counts a check that was decided straight on the table. `limits` has the index in the handle
/// of each charge's limit.
#[inline(always)]
pub(in crate::check) fn add_direct_to_totals(
    service: &Service,
    gate: &Gate,
    charged: Charged<'_>,
    limits: &[u16],
    decision: &Decision,
    loaded: &LoadedPolicy,
) {
    let Charged { handle, charges, readings, with_request } = charged;
    let totals = service.state.totals();
    let now = decision.now;
    let second = seconds_of(now.calendar());

    for (position, ((charge, reading), index)) in
        charges.iter().zip(readings).zip(limits).enumerate()
    {
        let Some(limit) = handle.limits().get(usize::from(*index)) else { continue };
        let units = units_of_check(charge, reading, decision.verdict);
        if is_blocked_past_use(charge, charges) {
            let namer = Namer { handle, with_request, loaded, now };
            note_blocked_past_use(service.arrears(), &namer, position, charge);
        } else if units == 0 {
            if is_beyond_shadow(charge, reading) && decision.verdict == Verdict::Allow {
                let namer = Namer { handle, with_request, loaded, now };
                note_beyond_shadow(service.arrears(), &namer, position, charges);
            }
        } else if limit.retention.keep.is_some()
            && is_billed(charge, decision.verdict)
            && !totals.count_again(charge.key, units, second, limit.keys.shown)
        {
            let namer = Namer { handle, with_request, loaded, now };
            add_to_new_total(service, gate, &namer, position, *charge, limit, units);
        }
    }
}

/// Counts a charge that may need a new total, or a name.
#[cold]
fn add_to_new_total(
    service: &Service,
    gate: &Gate,
    namer: &Namer<'_>,
    position: usize,
    charge: Charge,
    limit: &Limit,
    units: u64,
) {
    let Namer { handle, with_request, loaded, now } = *namer;
    let totals = service.state.totals();
    let mut allowance = gate.allowance;
    if !has_capacity_everywhere(totals.bytes(), &allowance) {
        with_request(position, &mut |request| {
            allowance.is_for_account = handle.has_recorded_account(request, &loaded.context(now))
        });
    }
    totals.count_charge(&charge, units, now, &allowance);

    let lacks_name =
        totals.with_customer(charge.key, |customer| customer.shown != Some(limit.keys.shown));
    if lacks_name == Some(true) {
        namer.name(position, charge.key, limit, &mut |note| {
            totals.take_note(note, now, &mut allowance)
        });
    }
}

/// Completes the totals of an item that was performed.
#[inline(never)]
pub(in crate::check) fn complete_totals(
    service: &Service,
    scratch: &mut Scratch,
    item: ItemView<'_>,
    outcome: usize,
    loaded: &LoadedPolicy,
) {
    let totals = service.state.totals();
    let Some(handle) = item.handle(loaded) else { return };
    if !handle.limits().has_totals() || !item.is_charged() {
        return;
    }

    if !service.is_in_cluster() && unnamed(item, handle, totals).next().is_some() {
        let now = service.now();
        name_totals(item, loaded, totals, now, &mut |note| {
            totals.take_note(note, now, &mut Allowance::default())
        });
    }

    match item.requests.outcomes.list[outcome] {
        Outcome::Decided(Decision { verdict: Verdict::Allow, now, .. }) => {
            let charges = item.operands().charges;
            let readings = item.requests.outcomes.readings(outcome);
            for (position, (charge, reading)) in charges.iter().zip(readings).enumerate() {
                if is_beyond_shadow(charge, reading) {
                    let with_request: WithRequest<'_> =
                        &|position, take| item.with_request(Some(position), take);
                    let namer = Namer { handle, with_request, loaded, now };
                    note_beyond_shadow(service.arrears(), &namer, position, charges);
                }
            }
        }
        Outcome::Decided(Decision { now, .. }) => {
            let with_request: WithRequest<'_> =
                &|position, take| item.with_request(Some(position), take);
            let charges = item.operands().charges;
            for (position, charge) in charges.iter().enumerate() {
                if is_blocked_past_use(charge, charges) {
                    let namer = Namer { handle, with_request, loaded, now };
                    note_blocked_past_use(service.arrears(), &namer, position, charge);
                }
            }
            return;
        }
        // In the log, the gaps of skipped limits are part of the report's entry.
        Outcome::Amended(_)
            if !item.skipped_limits().is_empty() && item.log_position().is_none() =>
        {
            let record = &mut |note: Note<'_>| service.arrears().note(note);
            emit_skipped_gaps(item, loaded, totals, service.now(), record);
        }
        Outcome::Amended(_) => {}
        _ => return,
    }
    note_unbilled(service.arrears(), item, loaded, scratch);
}

/// Whether an allowed check has passed a limit uncharged, because that is in shadow mode.
#[inline]
fn is_beyond_shadow(charge: &Charge, reading: &Reading) -> bool {
    !reading.fits
        && reading.effect == Effect::Shadow
        && charge.cost > 0
        && !charge.on.is_afterwards()
}

/// Whether a check brings the cost of an earlier request to a quota that has no window to count it
/// in.
#[inline(always)]
fn is_blocked_past_use(charge: &Charge, charges: &[Charge]) -> bool {
    is_all_blocked(charge, charges) && charge.on.is_past_use() && charge.cost > 0
}
