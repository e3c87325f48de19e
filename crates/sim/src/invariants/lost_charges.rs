//! Invariant: no acknowledged charge is lost.
//!
//! A counter that never refills must hold every acknowledged charge. Any further units must come
//! from checks with an unknown outcome.

use super::super::history::{FinishedCheck, KnownOutcome};
use super::super::limits::Limit;

pub(in super::super) fn check(
    limit: Limit,
    used: u64,
    finished: &[FinishedCheck],
) -> Result<(), String> {
    let sum = |known| -> u64 {
        finished
            .iter()
            .filter(|finished| finished.outcome == known)
            .map(|finished| finished.requested.cost_of(limit))
            .sum()
    };
    let (charged, unknown) = (sum(KnownOutcome::Charged), sum(KnownOutcome::Unknown));
    if used < charged {
        return Err(format!(
            "{limit:?}: clients were told of {charged} units, but the counter has {used}"
        ));
    }
    if used > charged + unknown {
        let max_units = charged + unknown;
        return Err(format!(
            "{limit:?}: the counter has {used}, but clients were told of {charged} units and do \
             not know about {unknown}: {} too many",
            used - max_units
        ));
    }
    Ok(())
}
