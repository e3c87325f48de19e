//! Invariant: no interval of true time contains more admissions than the limit allows.
//!
//! An admission counts in an interval that contains both its call and its reply, so the check
//! trusts no node's clock.

use super::super::history::{FinishedCheck, KnownOutcome};
use super::super::limits::{Bound, Limit};

const CLOCK_ERROR_PPM: u128 = 2000;

pub(in super::super) fn check(limit: Limit, finished: &[FinishedCheck]) -> Result<(), String> {
    let Some(bound) = limit.bound() else { return Ok(()) };
    let admitted = finished
        .iter()
        .filter(|finished| {
            finished.outcome == KnownOutcome::Charged && finished.requested.cost_of(limit) > 0
        })
        .map(|finished| {
            (finished.called_at, finished.replied_at, finished.requested.cost_of(limit))
        })
        .collect();
    check_intervals(&limit, bound, admitted)
}

/// Checks every interval from a call to a reply. Each element of `admitted` is a call time, a reply
/// time and a cost.
pub(super) fn check_intervals(
    limit: &dyn core::fmt::Debug,
    bound: Bound,
    mut admitted: Vec<(u64, u64, u64)>,
) -> Result<(), String> {
    // Latest call first, so that `later` only grows.
    admitted.sort_unstable_by(|one, other| other.cmp(one));
    let mut later: Vec<(u64, u64)> = Vec::new();
    for (at, &(from, replied_at, cost)) in admitted.iter().enumerate() {
        let place = later.partition_point(|(replied, _)| *replied <= replied_at);
        later.insert(place, (replied_at, cost));
        // Calls at the same time start the same intervals, so check those only once.
        if admitted.get(at + 1).is_some_and(|next| next.0 == from) {
            continue;
        }
        let mut sum = 0;
        for (to, cost) in &later {
            sum += cost;
            let max_cost = max_admitted(bound, to - from);
            if max_cost.is_some_and(|max_cost| sum > max_cost) {
                return Err(format!(
                    "{limit:?}: {sum} were admitted in {:.3} s from {:.3} s on, at most {max_cost:?} \
                     may be",
                    (to - from) as f64 / 1e9,
                    from as f64 / 1e9
                ));
            }
        }
    }
    Ok(())
}

/// Returns the maximum cost in an interval of length `nanos`, or `None` if the bound does not cover
/// so long an interval.
fn max_admitted(bound: Bound, nanos: u64) -> Option<u64> {
    if bound.is_per_window {
        return (nanos <= bound.window_nanos).then_some(bound.burst);
    }
    let longest = u128::from(nanos) * (1_000_000 + CLOCK_ERROR_PPM) / 1_000_000;
    // Round down, because a partly refilled unit admits nothing.
    let refilled = longest * u128::from(bound.units) / u128::from(bound.window_nanos);
    Some(bound.burst + refilled as u64)
}
