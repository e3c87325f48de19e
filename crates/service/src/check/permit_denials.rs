//! Denies an attempt for lack of permits without applying it.
//!
//! The table may have room that an attempt must not take, because the room is for an older waiter or
//! because no exact decision is possible. The attempt then gets the denial of a full counter.

use tollkeeper_engine::batch::{Outcome, SubmitError};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::session::RequestId;

use crate::{CheckError, LoadedPolicy, Service};

use super::deferred_writes::is_healthy;
use super::request::{ItemStage, ItemView, Requests, WaitStage};

/// Denies the resolved attempts that would overtake a waiter, or that wait through an outage.
#[cold]
pub(super) fn deny_out_of_turn(service: &Service, requests: &mut Requests, loaded: &LoadedPolicy) {
    let is_available = service.log().is_none_or(is_healthy);
    for index in 0..requests.len() {
        let item = requests.item(index);
        if !matches!(item.stage(), ItemStage::New)
            || !matches!(item.wait_stage(), Some(WaitStage::First | WaitStage::Queued))
        {
            continue;
        }
        if !is_available && !item.has_waited() {
            requests.restore_always_charges(index, loaded);
            continue;
        }
        if needs_exact_decision(service, item) {
            continue;
        }

        let keys = item.awaitable_charges(loaded).map(|(_, charge, _)| charge.key);
        let full: Vec<Key> =
            if is_available { service.permit_queue().contended(keys) } else { keys.collect() };
        if !full.is_empty()
            && let Some(handle) = item.handle(loaded)
            && let Some((decision, readings)) = denial(service, item.charges(), &full)
            && item.lacks_only_permits(handle, &readings)
        {
            requests.record_outcome(index, Outcome::Decided(decision), &readings);
        }
    }
}

/// Returns whether the attempt must be applied even if it is likely to be denied.
fn needs_exact_decision(service: &Service, item: ItemView<'_>) -> bool {
    let may_be_charged = match item.id() {
        // The client takes a new id after a provisional denial, so that denial must be exact.
        Some(RequestId::Numbered { .. }) => !item.is_id_optional(),
        // All attempts have this key, so a charge that this node has not seen yet is replayed later.
        Some(id) => service.state.completed_request(id).is_some(),
        None => false,
    };
    may_be_charged || item.charges().iter().any(Charge::counts_denials)
}

/// Gives a waiting check that got `error` a denial instead, unless its caller can do better with the
/// error. Returns whether the check now has an outcome.
#[cold]
pub(super) fn deny_undecided(
    service: &Service,
    requests: &mut Requests,
    index: usize,
    loaded: &LoadedPolicy,
    error: CheckError,
) -> bool {
    let item = requests.item(index);
    let may_pass = match error {
        CheckError::Undecided(_) if !item.is_last_attempt() => return false,
        CheckError::Undecided(cause) => cause != SubmitError::DeadlineExceeded,
        // The table would show room at once, so further attempts would poll the log.
        CheckError::Refused(Refusal::TableFull { .. }) => false,
        _ => return false,
    };
    let full = item.awaited_keys(loaded);
    let Some((decision, readings)) = denial(service, item.charges(), &full) else { return false };

    if !may_pass {
        requests.item_mut(index).set_wait_stage(WaitStage::Last);
    }
    requests.record_outcome(index, Outcome::Decided(decision), &readings);
    true
}

/// Reads the counters of `charges`, and treats those in `full` as having no room.
fn denial(service: &Service, charges: &[Charge], full: &[Key]) -> Option<(Decision, Vec<Reading>)> {
    let (table, mut readings) = (service.state.table(), Vec::new());
    let clock = &mut service.clock.decision_clock();
    let Decision { now, .. } =
        service.state.peek(charges, &table.pin(), clock, &mut readings).ok()?;
    for (charge, reading) in charges.iter().zip(&mut readings) {
        reading.fits &= !full.contains(&charge.key);
    }
    let binding = binding_index(Verdict::Deny, &readings);
    Some((Decision::plain(Verdict::Deny, binding, now), readings))
}
