//! The fast path for a check whose only counter does not fit in the table.
//!
//! An attacker who invents keys fills a limit, and each further key then falls back to a [local
//! counter](super::local_fallback). In general that means reading the table, retrying without the
//! full limit and reconciling with the bill. A check of one limit without totals needs none of that,
//! so it goes straight to its fallback counter. Anything else returns `None` without charging.

use tollkeeper_engine::batch::Outcome;
use tollkeeper_engine::charge::{Charge, ChargeOn, Effect};
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Shortage, Verdict};
use tollkeeper_engine::local::LocalTime;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{Handle, WhenUnavailable};

use crate::Service;

use super::error::CheckError;
use super::request::{Requests, ServiceView};

/// Decides a check of `charge` alone, whose counter is missing and does not fit in the table.
#[inline(always)]
fn decide_new_key(
    service: &Service,
    handle: &Handle,
    charge: &Charge,
    id: Option<RequestId>,
    now: Now,
) -> Option<(Decision, Reading)> {
    let state = &service.state;
    let is_simple = charge.on == ChargeOn::Allow
        && charge.effect == Effect::Enforce
        && handle.limit(charge.limit)?.when_unavailable == WhenUnavailable::Local
        && state.totals().series_of(charge.limit).is_none()
        && !state.has_outstanding_shares_for(core::slice::from_ref(charge));
    if !is_simple {
        return None;
    }

    let mut local = service.check.local.lock();
    if id.is_some_and(|id| local.has_admitted(id) || state.completed_request(id).is_some()) {
        return None;
    }
    let is_stale = service.log().is_some_and(|log| !log.has_caught_up());
    let time = LocalTime { now: service.check.local.fallback_time(service, now), is_stale };
    let reading = local.decide_new_key(charge, time)?;
    if let Some(id) = id.filter(|_| reading.fits) {
        local.record_admitted(id);
    }
    drop(local);

    // A cluster node has already counted the refusal, when it arrived from the log.
    if !service.is_in_cluster() {
        service.refused_keys.record(charge.limit, now.time);
    }
    let verdict = if reading.fits { Verdict::Allow } else { Verdict::Deny };
    Some((Decision::plain(verdict, Some(0), now), reading))
}

/// Decides the item at `index`, which got `error` for lack of capacity, and stores the outcome.
pub(super) fn decide_new_key_item(
    service: &Service,
    requests: &mut Requests,
    index: usize,
    view: ServiceView<'_>,
    error: CheckError,
    now: Now,
) -> Option<()> {
    let item = requests.item(index);
    let [charge] = item.charges() else { return None };
    // The log may have charged an earlier attempt, which a final denial must refund.
    let id = item.id();
    let needs_reconciling = match id {
        Some(RequestId::Numbered { .. }) => item.is_last_attempt() && service.is_in_cluster(),
        id => id.is_some(),
    };
    if needs_reconciling || !item.is_check() || !item.is_charging() || item.has_step() {
        return None;
    }
    if item.is_waiting(view.loaded) {
        return None;
    }
    // Only a missing counter hits a key cap, but a refusal from the log may be out of date.
    let is_missing = !service.is_in_cluster()
        && matches!(
            error,
            CheckError::Refused(Refusal::TableFull { shortage: Shortage::Keys(_), .. })
        );
    if !is_missing && view.pinned.has_counter(charge) {
        return None;
    }

    let handle = item.handle(view.loaded)?;
    let (decision, reading) = decide_new_key(service, handle, charge, id, now)?;
    let item = requests.item_mut(index);
    item.begin_local_decision(error);
    item.begin_reconciliation();
    requests.record_outcome(index, Outcome::Decided(decision), &[reading]);
    Some(())
}
