//! Parks the answer to a delayed check until its [turn], for gateways that cannot wait by
//! themselves.
//!
//! A gateway that gives up on an answer may let the request pass. So a check is delayed only for as
//! long as its gateway is known to wait, and otherwise it is denied.
//!
//! Each parked answer takes one of a limited number of *slots* (`parking_slots.rs`).
//!
//! [turn]: tollkeeper_engine::delay

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tollkeeper_engine::charge::{Charge, Effect};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::time::Nanos;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::Scratch;

use crate::observe::denial_log::AdviceTopic;
use crate::{Service, lock};

use super::deferred_writes::DeferredWrites;
use super::error::CheckError;
use super::parking_slots::Waiter;
use super::request::{ItemOutcome, ItemStage, ServiceView};
use super::request_batch::RequestBatch;

/// The most answers that a node parks. Envoy fails calls beyond 1,024 open ones.
const PARKED_MAX: u64 = 512;

/// Parked answers may take a port's maximum of connections, divided by this.
const CONNECTIONS_PER_PARKED: u64 = 4;

/// How often a parked answer looks whether the node is stopping.
const DRAIN_POLL_INTERVAL: Nanos = Nanos::from_millis(500);

/// The slot of one parked answer, until it is sent or its caller has left.
struct ParkingGuard {
    service: Arc<Service>,
    waiter: Waiter,
}

impl Drop for ParkingGuard {
    fn drop(&mut self) {
        lock(&self.service.check.parked).release(&self.waiter);
    }
}

impl RequestBatch {
    /// Decides all items, and returns once the turn of each has come, after `longest` at the
    /// latest. `None` means as long as the HTTP port may park an answer.
    pub async fn decide_and_park(&mut self, longest: impl FnOnce() -> Option<Nanos>) {
        let delays = |index| self.handle(index).is_some_and(|handle| handle.limits().has_delays());
        if !(0..self.len()).any(delays) {
            return self.decide().await;
        }
        // Boxed, so that other checks do not reserve this space.
        Box::pin(self.park(longest())).await;
    }

    /// Takes a slot for the answer, if its API and its keys may have another.
    fn try_acquire_slot(&mut self, service: &Arc<Service>) -> Option<ParkingGuard> {
        let loaded = Arc::clone(self.loaded());
        let table = service.state.table();
        let view = ServiceView { loaded: &loaded, pinned: &table.pin() };

        let mut waiter = Waiter { api: 0, keys: BTreeSet::new() };
        for index in 0..self.len() {
            let Some(handle) =
                self.item(index).handle(&loaded).filter(|handle| handle.limits().has_delays())
            else {
                continue;
            };
            // Only the keys are needed. The item is resolved again when its maximum delay is known,
            // and if it does not fit the policy, it says so then.
            let _ = self.resolve(index, view, &mut Scratch::default(), || service.now());
            let delays = |charge: &&Charge| {
                charge.effect == Effect::Enforce
                    && handle
                        .limit(charge.limit)
                        .is_some_and(|limit| limit.charging.delay.is_some())
            };
            let charges = &self.charges[self.items[index].charges.clone()];
            waiter.keys.extend(charges.iter().filter(delays).map(|charge| charge.key));
            waiter.api = handle.api_number();
        }

        let slots_max =
            PARKED_MAX.min(service.connections(Protocol::Http).max() / CONNECTIONS_PER_PARKED);
        let mut slots = lock(&service.check.parked);
        slots.set_policy(&loaded.policy);
        if !slots.try_acquire(&waiter, slots_max) {
            return None;
        }
        Some(ParkingGuard { service: Arc::clone(service), waiter })
    }

    /// Denies all checks that were allowed with a delay, and returns their permits.
    fn fail_delayed(&mut self, deferred_writes: DeferredWrites<'_>) -> Vec<PermitId> {
        let mut permits = Vec::new();
        for index in 0..self.len() {
            if let ItemOutcome::Decided { decision, .. } = self.item(index).outcome()
                && decision.delay != Nanos::ZERO
            {
                permits.extend(decision.permit.map(|permit| permit.id));
                deferred_writes.unbill(
                    self.item(index),
                    self.loaded().policy.numbering().epoch,
                    decision.now,
                );
                self.items[index].stage = ItemStage::Failed(CheckError::StoppedWhileParked);
            }
        }
        permits
    }

    async fn park(&mut self, longest: Option<Nanos>) {
        let service = self.service();
        let longest = longest.or(service.check.http_park_max.get().copied()).unwrap_or_default();
        let may_park = longest != Nanos::ZERO && !service.is_draining();
        let slot = if may_park { self.try_acquire_slot(&service) } else { None };
        let lacks_slot = may_park && slot.is_none();
        if slot.is_some() {
            for index in 0..self.len() {
                self.item_mut(index).set_max_delay(longest);
            }
        }
        self.decide().await;

        let mut delay = Nanos::ZERO;
        for index in 0..self.len() {
            let ItemOutcome::Decided { decision, limits, .. } = self.item(index).outcome() else {
                continue;
            };
            delay = delay.max(decision.delay);
            let limit = decision.binding.and_then(|at| limits.get(at)).zip(self.handle(index));
            let limit = limit.and_then(|(at, handle)| handle.limits().get(usize::from(*at)));
            if let Some(limit) = limit.filter(|_| decision.verdict == Verdict::Deny)
                && limit.charging.delay.is_some_and(|delay| delay > longest || lacks_slot)
            {
                let parking_failure = if lacks_slot {
                    ParkingFailure::NoSlot
                } else {
                    ParkingFailure::GatewayTimeout
                };
                let advice = || parking_advice(&limit.name, parking_failure);
                service.denials().advise(AdviceTopic::Parking, decision.now.time, advice);
            }
        }

        let delayed_until = service.now().time.after(delay);
        while delay != Nanos::ZERO {
            if service.is_draining() && delay > DRAIN_POLL_INTERVAL {
                // The node would be gone before the turn, and the gateway might let the request
                // pass.
                let mut releases = self.sibling();
                for permit in self.fail_delayed(service.deferred_writes()) {
                    releases.release(permit);
                }
                releases.decide().await;
                break;
            }
            sleep(Duration::from_nanos(delay.min(DRAIN_POLL_INTERVAL).get())).await;
            // A cluster's time can stand still or step back, so `left` makes `delay` shrink anyway.
            let left = delay.get().saturating_sub(DRAIN_POLL_INTERVAL.get());
            delay = delayed_until.since(service.now().time).min(Nanos::new(left));
        }
        drop(slot);
    }
}

/// Why an answer could not be parked for as long as its limit allows.
#[derive(Clone, Copy)]
enum ParkingFailure {
    NoSlot,
    GatewayTimeout,
}

/// Tells operators why a limit with a `delay` has denied a request. Users know parking as holding,
/// from the flag `--http-hold`.
fn parking_advice(limit: &str, parking_failure: ParkingFailure) -> String {
    let reason = match parking_failure {
        ParkingFailure::NoSlot => {
            "the node holds as many answers as it may for this key or its API"
        }
        ParkingFailure::GatewayTimeout => {
            "the gateway is not known to wait that long: raise --http-hold, or Envoy's timeout"
        }
    };
    format!("limit `{limit}` denies requests that its `delay` would let wait, because {reason}")
}
