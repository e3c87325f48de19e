//! Leaves a [`Gap`] in the totals for a request that passes a limit with `keep` without a charge,
//! because the limit is off, blocked or in shadow mode.

use tollkeeper_engine::chain::are_linked;
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::totals::{Cause, Concerned, Gap, Note, Span, seconds_of};
use tollkeeper_policy::{Limit, Scratch};

use crate::LoadedPolicy;

use super::arrears::Arrears;
use super::names::Namer;
use super::request::{ItemView, Operation};

/// A gap that a limit's mode causes is widened to a multiple of this, so that few requests need a
/// note. A request at second 130 gives the gap from 120 to 179.
const GAP_STEP_SECS: u32 = 60;

#[cold]
pub(super) fn note_blocked_past_use(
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
pub(super) fn note_beyond_shadow(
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
pub(super) fn note_unbilled(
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

fn note_gap_of_mode(
    arrears: Arrears<'_>,
    namer: &Namer<'_>,
    position: usize,
    limit: &Limit,
    concerned: Concerned,
    cause: Cause,
) {
    let from = seconds_of(namer.now.calendar()) / GAP_STEP_SECS * GAP_STEP_SECS;
    let gap = Gap { cause, span: Span { from, to: from.saturating_add(GAP_STEP_SECS - 1) } };
    let totals = arrears.core.state.totals();
    if totals.has_gap(concerned, gap) {
        return;
    }

    arrears.note(Note::Gap(concerned, gap));
    if let Some((key, _)) = concerned.total
        && !totals.is_named(key, limit.keys.shown)
    {
        namer.name(position, key, limit, &mut |name| arrears.note(name));
    }
}
