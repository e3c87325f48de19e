//! Adds the retry time to a denial by a block that expires.
//!
//! A charge carries only a [blocked](Quota::Blocked) quota, so the engine reports that waiting never
//! helps. The expiry belongs to the operator's override, which the responding node knows. That node
//! completes its own copy of the decision, so log entries and replicated state never contain the
//! expiry.

use super::charge::{ChainPosition, Charge, Effect};
use super::decision::{Decision, Reading, Retry, Verdict};
use super::kinds::Fill;
use super::quota::Quota;
use super::time::{Nanos, UtcTime};

/// Sets the retry time of each reading that a timed block denies, and reselects the binding limit.
///
/// `block_end` returns when the block of the charge at an index ends, or `None` if it never does.
#[cold]
pub fn add_retry_times(
    decision: &mut Decision,
    charges: &[Charge],
    readings: &mut [Reading],
    block_end: &mut dyn FnMut(usize, &Reading) -> Option<UtcTime>,
) {
    if decision.verdict == Verdict::Allow || charges.len() != readings.len() {
        return;
    }

    for (index, reading) in readings.iter_mut().enumerate() {
        if matches!(reading.quota, Quota::Blocked(_))
            && !reading.fits
            && let Some(end) = block_end(index, reading)
        {
            // The block may have ended while the check waited for the log.
            let nanos = end.as_nanos().saturating_sub(decision.now.utc.as_nanos()).max(1);
            reading.fill = Fill::Blocked { ends_after: Nanos::new(nanos) };
        }
    }

    for (index, charge) in charges.iter().enumerate() {
        if let Some(link) = charge.on.chain_position()
            && is_timed_block(&readings[index])
        {
            select_link_if_sooner(link, charges, readings);
        }
    }

    if readings.iter().any(|reading| reading.effect == Effect::Enforce && is_timed_block(reading)) {
        decision.binding = longest_known_wait(readings);
    }
}

fn is_timed_block(reading: &Reading) -> bool {
    matches!(reading.fill, Fill::Blocked { .. })
}

/// Makes `link` the deciding link of its chain, if its block ends before the deciding link has
/// capacity.
fn select_link_if_sooner(link: ChainPosition, charges: &[Charge], readings: &mut [Reading]) {
    let mut link_severity = None;
    let mut deciding_severity = None;
    for (charge, reading) in charges.iter().zip(&*readings) {
        let Some(position) = charge.on.chain_position() else { continue };
        if position == link {
            link_severity = link_severity.max(Some(reading.severity()));
        } else if position.chain == link.chain && reading.effect == Effect::Enforce {
            deciding_severity = deciding_severity.max(Some(reading.severity()));
        }
    }
    if link_severity >= deciding_severity {
        return;
    }

    for (charge, reading) in charges.iter().zip(readings) {
        match charge.on.chain_position() {
            Some(position) if position == link => reading.effect = charge.effect,
            Some(position) if position.chain == link.chain => reading.effect = Effect::Standby,
            _ => {}
        }
    }
}

/// Returns the first enforced reading with the longest wait. A wait for other callers does not
/// count, because it may end at any moment, and would hide the block's retry time.
fn longest_known_wait(readings: &[Reading]) -> Option<usize> {
    let known = readings.iter().enumerate().filter(|(_, reading)| {
        reading.effect == Effect::Enforce && !matches!(reading.retry(), Retry::OnOthers(_))
    });
    known.rev().max_by_key(|(_, reading)| reading.severity()).map(|(index, _)| index)
}
