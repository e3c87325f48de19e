//! Completes the [totals](tollkeeper_engine::billing::totals) of a decided request with missing
//! names and gaps.

use core::ops::Range;

use tollkeeper_engine::batch::Outcome;
use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::totals::TotalsEvent;
use tollkeeper_engine::chain::is_all_blocked;
use tollkeeper_engine::charge::{Charge, ChargeOn, Effect};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_policy::{Handle, Scratch};

use crate::check::request::{ItemView, Requests, WithRequest};
use crate::{LoadedPolicy, Service};

use super::mode_gaps::{
    emit_skipped_gaps, record_blocked_retroactive_gap, record_shadow_overrun_gap,
    record_unbilled_gaps,
};
use super::names::{Namer, emit_missing_names, unnamed_charges};

/// Records the names and gaps that applying the finished requests at `indexes` could not record. Call
/// it while totals are in use.
#[inline(never)]
pub(in crate::check) fn complete_totals(
    service: &Service,
    scratch: &mut Scratch,
    requests: &Requests,
    indexes: Range<usize>,
    loaded: &LoadedPolicy,
) {
    for (item, outcome) in requests.finished(indexes) {
        if let Some(handle) = item.handle(loaded)
            && handle.limits().has_totals()
            && !is_complete(service, item, outcome, handle)
        {
            complete_request(service, scratch, item, handle, outcome, loaded);
        }
    }
}

/// Returns `true` for an ordinary check whose totals have names and miss nothing. `false` is
/// inconclusive.
#[inline(always)]
fn is_complete(service: &Service, item: ItemView<'_>, outcome: usize, handle: &Handle) -> bool {
    let is_billed =
        item.resolved().is_some_and(|resolved| !resolved.is_unbilled && !resolved.is_unbillable);
    if !is_billed || item.part_count() != 1 {
        return false;
    }

    let (charges, readings) = (item.charges(), item.readings_at(outcome));
    for (position, index) in item.limits().iter().enumerate() {
        let limit = handle.limits().get(usize::from(*index));
        let (Some(charge), Some(reading), Some(limit)) =
            (charges.get(position), readings.get(position), limit)
        else {
            return false;
        };
        // In a cluster, a missing name has followed in the same command batch.
        let needs_name = limit.retention.keep.is_some() && !service.is_in_cluster();
        if !matches!(charge.on, ChargeOn::Allow)
            || is_shadow_overrun(charge, reading)
            || needs_name && !service.state.totals().is_named(charge.key, limit.keys.shown_parts)
        {
            return false;
        }
    }
    true
}

#[cold]
#[inline(never)]
fn complete_request(
    service: &Service,
    scratch: &mut Scratch,
    item: ItemView<'_>,
    handle: &Handle,
    outcome: usize,
    loaded: &LoadedPolicy,
) {
    let totals = service.state.totals();
    if !item.is_charging() {
        return;
    }

    if !service.is_in_cluster() && unnamed_charges(item, handle, totals).next().is_some() {
        let now = service.now();
        emit_missing_names(item, loaded, totals, now, &mut |event| {
            service.state.apply_billing(BillingCommand::Event(event, now, GrowthBudget::default()))
        });
    }

    let charges = item.charges();
    let with_request: WithRequest<'_> = &|position, visit| item.with_request(Some(position), visit);
    let deferred_writes = service.deferred_writes();
    match *item.engine_outcome(outcome) {
        Outcome::Decided(Decision { verdict: Verdict::Allow, now, .. }) => {
            let readings = item.readings();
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
            emit_skipped_gaps(item, loaded, deferred_writes, service.now(), record);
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
#[inline]
fn is_blocked_retroactive(charge: &Charge, charges: &[Charge]) -> bool {
    is_all_blocked(charge, charges) && charge.on.is_retroactive() && charge.cost > 0
}
