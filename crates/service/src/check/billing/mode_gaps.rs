//! Records a [`Gap`] when a request passes a limit with `keep` without being charged: the limit is
//! off, blocked or in shadow mode, or a report skipped it.

use tollkeeper_engine::billing::totals::{
    Gap, GapCause, GapScope, Span, TotalsEvent, to_epoch_secs,
};
use tollkeeper_engine::chain::are_linked;
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{Limit, Scratch};

use crate::LoadedPolicy;
use crate::check::deferred_writes::DeferredWrites;
use crate::check::provisional_times::DatedTotal;
use crate::check::request::{ItemView, Operation};

use super::gap_time::{GapTime, may_be_outdated};
use super::names::Namer;

/// Gaps are rounded outwards to this granularity, so that few requests need an event. A request at
/// second 130 gives a gap from 120 to 179.
const GAP_STEP_SECS: u32 = 60;

/// Records a gap for a retroactive cost that arrived while the key was blocked.
#[cold]
pub(in crate::check) fn record_blocked_retroactive_gap(
    deferred_writes: DeferredWrites<'_>,
    namer: &Namer<'_>,
    position: usize,
    charge: &Charge,
) {
    let Some(limit) = namer.handle.limit(charge.limit) else { return };
    let context = namer.loaded.context(namer.now);
    let mut counting = None;
    (namer.with_request)(position, &mut |request| {
        counting = namer.handle.counting_quota(limit, request, &context, &mut Scratch::default());
    });

    if let Some(quota) = counting {
        let scope =
            GapScope::for_charge(&Charge { quota, ..*charge }, to_epoch_secs(namer.now.calendar()));
        record_mode_gap(deferred_writes, namer, position, limit, scope, GapCause::Uncounted);
    }
}

/// Records a gap on each limit in the chain of the shadow charge at `position`.
#[cold]
pub(in crate::check) fn record_shadow_overrun_gap(
    deferred_writes: DeferredWrites<'_>,
    namer: &Namer<'_>,
    position: usize,
    charges: &[Charge],
) {
    let links = || charges.iter().filter(|charge| are_linked(charge, &charges[position]));
    let has_window = |limit: &Limit| {
        links().any(|charge| charge.limit == limit.id && !matches!(charge.quota, Quota::Blocked(_)))
    };

    let mut needs_lookup = false;
    for charge in links() {
        let Some(limit) = namer.handle.limit(charge.limit) else { continue };
        needs_lookup |=
            namer.handle.limits().fallback_of(limit).any(|(_, fallback)| !has_window(fallback));
        if limit.retention.keep.is_none() {
            continue;
        }
        if has_window(limit) {
            let scope = GapScope::for_charge(charge, to_epoch_secs(namer.now.calendar()));
            record_mode_gap(deferred_writes, namer, position, limit, scope, GapCause::Shadow);
        } else {
            needs_lookup = true;
        }
    }
    if !needs_lookup {
        return;
    }

    // A blocked limit's charge has no window, and a link that was cut from the chain has no charge.
    let ids: Vec<_> = links().map(|charge| charge.limit).collect();
    let context = namer.loaded.context(namer.now);
    let mut totals = Vec::new();
    (namer.with_request)(position, &mut |request| {
        totals = namer.handle.totals_of_links(&ids, request, &context, &mut Scratch::default());
    });
    for (limit, scope) in totals.into_iter().filter(|(limit, _)| !has_window(limit)) {
        record_mode_gap(deferred_writes, namer, position, limit, scope, GapCause::Shadow);
    }
}

/// Records gaps in the totals that a served request would have changed if their limits were not
/// off, and could use the request's attributes.
#[inline]
pub(in crate::check) fn record_unbilled_gaps(
    deferred_writes: DeferredWrites<'_>,
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    scratch: &mut Scratch,
) {
    item.with_unbilled_parts(&mut |part| {
        let Some(handle) = item.handle(loaded) else { return };
        if !item.is_charging() {
            return;
        }

        let namer = Namer {
            handle,
            with_request: &|_, visit| visit(&part.request),
            loaded,
            now: deferred_writes.core.now(),
        };
        // A skipped refund leaves the total too high, so it has a different cause.
        let cause = match *item.operation() {
            Operation::Amend { amend: Amend::Subtract(_) | Amend::Refund { .. }, .. } => {
                GapCause::InDoubt
            }
            _ => GapCause::Off,
        };
        let is_served = match *item.operation() {
            Operation::Amend { amend, .. } => amend == Amend::AddCost,
            _ => true,
        };
        let context = loaded.context(namer.now);
        for (limit, scope) in handle.unbilled_totals(part, is_served, &context, scratch) {
            record_mode_gap(deferred_writes, &namer, 0, limit, scope, cause);
        }
    });
}

/// Emits gaps for the limits that a report skipped because of an unusable attribute.
#[cold]
pub(in crate::check) fn emit_skipped_gaps(
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    deferred_writes: DeferredWrites<'_>,
    now: Now,
    emit: &mut dyn FnMut(TotalsEvent<'_>),
) {
    let Some(handle) = item.handle(loaded) else { return };
    item.with_request(None, |request| {
        let namer = Namer { handle, with_request: &|_, visit| visit(request), loaded, now };
        let context = loaded.context(now);
        let scratch = &mut Scratch::default();
        for (limit, total) in
            handle.skipped_totals(request, item.skipped_limits(), &context, scratch)
        {
            emit_gaps(deferred_writes, &namer, 0, limit, total, GapCause::Uncounted, emit);
        }
    });
}

fn record_mode_gap(
    deferred_writes: DeferredWrites<'_>,
    namer: &Namer<'_>,
    position: usize,
    limit: &Limit,
    scope: GapScope,
    cause: GapCause,
) {
    let emit = &mut |event: TotalsEvent<'_>| deferred_writes.enqueue_event(event);
    emit_gaps(deferred_writes, namer, position, limit, scope, cause, emit);
}

/// Emits the request's gaps unless they are already recorded, and the customer's name if that is
/// missing.
fn emit_gaps(
    deferred_writes: DeferredWrites<'_>,
    namer: &Namer<'_>,
    position: usize,
    limit: &Limit,
    scope: GapScope,
    cause: GapCause,
    emit: &mut dyn FnMut(TotalsEvent<'_>),
) {
    let core = deferred_writes.core;
    let gap_time = GapTime::new(core, namer.now);
    let is_provisional = may_be_outdated(deferred_writes, namer.now);
    if is_provisional {
        let epoch = namer.loaded.policy.numbering().epoch;
        let total = DatedTotal { epoch, scope, cause: Some(cause) };
        deferred_writes.record_provisional_time(total, gap_time.latest(), core.uptime());
    }

    // Only a deferred write tells the next incarnation of an outdated time.
    let needs_write = is_provisional && deferred_writes.has_outdated_times();
    let totals = core.state.totals();
    for (scope, span) in gap_time.place(scope) {
        let gap = Gap { cause, span: round_outwards(span) };
        if totals.has_gap(scope, gap) && !needs_write {
            continue;
        }

        emit(TotalsEvent::Gap(scope, gap));
        if let Some((key, _)) = scope.total
            && !totals.is_named(key, limit.keys.shown_parts)
        {
            namer.emit_name(position, key, limit, emit);
        }
    }
}

fn round_outwards(Span { from, to }: Span) -> Span {
    let round_down = |second| second / GAP_STEP_SECS * GAP_STEP_SECS;
    Span { from: round_down(from), to: u32::saturating_add(round_down(to), GAP_STEP_SECS - 1) }
}
