//! Leaves a [`Gap`] in the totals for a request that passes a limit with `keep` without a charge,
//! because the limit is off, blocked or in shadow mode, or because a report has skipped the limit.

use tollkeeper_engine::billing::totals::{Cause, Concerned, Gap, Note, Span, seconds_of};
use tollkeeper_engine::billing::totals_store::Totals;
use tollkeeper_engine::chain::are_linked;
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{Limit, Scratch};

use crate::LoadedPolicy;
use crate::check::arrears::Arrears;
use crate::check::request::{ItemView, Operation};

use super::names::Namer;

/// A gap that a limit's mode causes is widened to a multiple of this, so that few requests need a
/// note. A request at second 130 gives the gap from 120 to 179.
const GAP_STEP_SECS: u32 = 60;

#[cold]
pub(in crate::check) fn note_blocked_past_use(
    arrears: Arrears<'_>,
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
        let concerned =
            Concerned::by(&Charge { quota, ..*charge }, seconds_of(namer.now.calendar()));
        note_gap_of_mode(arrears, namer, position, limit, concerned, Cause::Uncounted);
    }
}

/// Gives a gap to the total of the charge at this position, and to those of its chain.
#[cold]
pub(in crate::check) fn note_beyond_shadow(
    arrears: Arrears<'_>,
    namer: &Namer<'_>,
    position: usize,
    charges: &[Charge],
) {
    for charge in charges.iter().filter(|charge| are_linked(charge, &charges[position])) {
        if let Some(limit) =
            namer.handle.limit(charge.limit).filter(|limit| limit.retention.keep.is_some())
        {
            let concerned = Concerned::by(charge, seconds_of(namer.now.calendar()));
            note_gap_of_mode(arrears, namer, position, limit, concerned, Cause::Shadow);
        }
    }
}

/// Gives a gap to the totals that a served item would have reached if their limits were not
/// off.
#[inline]
pub(in crate::check) fn note_unbilled(
    arrears: Arrears<'_>,
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    scratch: &mut Scratch,
) {
    item.with_unbilled_parts(&mut |part| {
        let Some(handle) = item.handle(loaded) else { return };
        if !item.is_charged() {
            return;
        }

        let namer = Namer {
            handle,
            with_request: &|_, take| take(&part.request),
            loaded,
            now: arrears.core.now(),
        };
        // A refund that is left out makes a total too high.
        let cause = match item.stored().operation {
            Operation::Amend { amend: Amend::GiveBack(_) | Amend::Refund { .. }, .. } => {
                Cause::InDoubt
            }
            _ => Cause::Off,
        };
        for (limit, concerned) in handle.unbilled(part, &loaded.context(namer.now), scratch) {
            note_gap_of_mode(arrears, &namer, 0, limit, concerned, cause);
        }
    });
}

/// Appends the gaps of a report to the notes of the report's own log entry, so that no crash can
/// keep the report and lose the gaps.
#[cold]
pub(in crate::check) fn encode_skipped_gaps(
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    totals: &Totals,
    now: Now,
    notes: &mut Vec<u8>,
) {
    emit_skipped_gaps(item, loaded, totals, now, &mut |note| match note {
        Note::Gap(concerned, gap) => totals.encode_gap(concerned, gap, notes),
        name => name.encode(notes),
    });
}

/// Emits a gap for each total that a report has skipped.
#[cold]
pub(in crate::check) fn emit_skipped_gaps(
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    totals: &Totals,
    now: Now,
    emit: &mut dyn FnMut(Note<'_>),
) {
    let Some(handle) = item.handle(loaded) else { return };
    item.with_request(None, |request| {
        let namer = Namer { handle, with_request: &|_, visit| visit(request), loaded, now };
        let context = loaded.context(now);
        let scratch = &mut Scratch::default();
        for (limit, total) in
            handle.skipped_totals(request, item.skipped_limits(), &context, scratch)
        {
            emit_gap(totals, &namer, 0, limit, total, Cause::Uncounted, emit);
        }
    });
}

fn note_gap_of_mode(
    arrears: Arrears<'_>,
    namer: &Namer<'_>,
    position: usize,
    limit: &Limit,
    concerned: Concerned,
    cause: Cause,
) {
    let totals = arrears.core.state.totals();
    emit_gap(totals, namer, position, limit, concerned, cause, &mut |note| arrears.note(note));
}

/// Emits the notes for a gap around the current time, unless the total already has that gap.
fn emit_gap(
    totals: &Totals,
    namer: &Namer<'_>,
    position: usize,
    limit: &Limit,
    concerned: Concerned,
    cause: Cause,
    emit: &mut dyn FnMut(Note<'_>),
) {
    let from = seconds_of(namer.now.calendar()) / GAP_STEP_SECS * GAP_STEP_SECS;
    let gap = Gap { cause, span: Span { from, to: from.saturating_add(GAP_STEP_SECS - 1) } };
    if totals.has_gap(concerned, gap) {
        return;
    }

    emit(Note::Gap(concerned, gap));
    if let Some((key, _)) = concerned.total
        && !totals.is_named(key, limit.keys.shown)
    {
        namer.name(position, key, limit, emit);
    }
}
