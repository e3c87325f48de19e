//! Delays responses on behalf of gateways that cannot delay a request themselves.
//!
//! A limit can allow a request after a [delay](tollkeeper_engine::delay). For HTTP and Envoy
//! callers the node enforces the delay by *parking* the request: it withholds the response until
//! the delay has passed.
//!
//! A gateway that times out may fail open, so a request is parked only for as long as its gateway
//! is known to wait. It also needs one of a bounded number of slots (see `parking_slots`).
//! Otherwise the request is denied.

use std::collections::{BTreeMap, BTreeSet};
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

use super::billing::GapTime;
use super::deferred_writes::DeferredWrites;
use super::error::CheckError;
use super::parking_slots::Waiter;
use super::request::ItemOutcome;
use super::request_batch::RequestBatch;

/// The maximum number of parking slots on a node. Envoy fails calls once 1,024 are open.
const PARKED_MAX: u64 = 512;

/// There is at most one parking slot for this many permitted HTTP connections.
const CONNECTIONS_PER_PARKED: u64 = 4;

/// How often a parked request checks whether the node is shutting down.
const DRAIN_POLL_INTERVAL: Nanos = Nanos::from_millis(500);

/// A parking slot, which is released when the response is sent or the caller disconnects.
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
    /// Decides the batch, and then waits out the longest delay among its decisions.
    ///
    /// `max_wait` returns how long the caller can wait, or `None` to use `--http-hold`.
    pub async fn decide_and_park(&mut self, max_wait: impl FnOnce() -> Option<Nanos>) {
        let delays = |index| self.handle(index).is_some_and(|handle| handle.limits().has_delays());
        if !(0..self.len()).any(delays) {
            return self.decide().await;
        }
        // Boxing keeps the future small for checks that have no delay.
        Box::pin(self.park(max_wait())).await;
    }

    /// Acquires one slot for the whole batch, counted against each key whose limit has a delay.
    fn try_acquire_slot(&mut self, service: &Arc<Service>) -> Option<ParkingGuard> {
        let loaded = Arc::clone(self.loaded());
        let mut waiter = Waiter { api: 0, keys: BTreeSet::new() };
        for index in 0..self.len() {
            let Some(handle) =
                self.item(index).handle(&loaded).filter(|handle| handle.limits().has_delays())
            else {
                continue;
            };
            // Only the keys are needed here. The item is resolved again once its maximum delay is
            // set, and any error is reported then.
            let _ = self.resolve(index, &loaded, &mut Scratch::default(), &|| service.now());
            let delays = |charge: &&Charge| {
                charge.effect == Effect::Enforce
                    && handle
                        .limit(charge.limit)
                        .is_some_and(|limit| limit.charging.delay.is_some())
            };
            let charges = self.item(index).charges();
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

    /// Fails the delayed requests and removes them from the bill. Returns their permits, which the
    /// caller must release.
    fn fail_delayed(
        &mut self,
        deferred_writes: DeferredWrites<'_>,
        gap_times: &BTreeMap<usize, GapTime>,
    ) -> Vec<PermitId> {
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
                    gap_times.get(&index).copied(),
                );
                self.item_mut(index).fail(CheckError::StoppedWhileParked);
            }
        }
        permits
    }

    async fn park(&mut self, max_wait: Option<Nanos>) {
        let service = self.service();
        let max_wait = max_wait.or(service.check.http_park_max.get().copied()).unwrap_or_default();
        let may_park = max_wait != Nanos::ZERO && !service.is_draining();
        let slot = if may_park { self.try_acquire_slot(&service) } else { None };
        let lacks_slot = may_park && slot.is_none();
        if slot.is_some() {
            for index in 0..self.len() {
                self.item_mut(index).set_max_delay(max_wait);
            }
        }
        self.decide().await;

        let mut delay = Nanos::ZERO;
        // Date fallback decisions now, because the node may catch up while they are parked.
        let mut gap_times = BTreeMap::new();
        for index in 0..self.len() {
            let ItemOutcome::Decided { decision, limits, .. } = self.item(index).outcome() else {
                continue;
            };
            delay = delay.max(decision.delay);
            if decision.delay != Nanos::ZERO && self.item(index).fallback_cause().is_some() {
                gap_times.insert(index, GapTime::for_fallback(&service, decision.now));
            }
            let limit = decision.binding.and_then(|at| limits.get(at)).zip(self.handle(index));
            let limit = limit.and_then(|(at, handle)| handle.limits().get(usize::from(*at)));
            if let Some(limit) = limit.filter(|_| decision.verdict == Verdict::Deny)
                && limit.charging.delay.is_some_and(|delay| delay > max_wait || lacks_slot)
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
                // The node would stop before the delay ends, and the gateway might then fail open.
                let mut releases = self.sibling();
                for permit in self.fail_delayed(service.deferred_writes(), &gap_times) {
                    releases.release(permit);
                }
                releases.decide().await;
                break;
            }
            sleep(Duration::from_nanos(delay.min(DRAIN_POLL_INTERVAL).get())).await;
            // Cluster time can pause or move backwards. `left` ensures that the loop still ends.
            let left = delay.get().saturating_sub(DRAIN_POLL_INTERVAL.get());
            delay = delayed_until.since(service.now().time).min(Nanos::new(left));
        }
        drop(slot);
    }
}

/// The reason that a request was denied instead of parked.
#[derive(Clone, Copy)]
enum ParkingFailure {
    NoSlot,
    GatewayTimeout,
}

/// Explains to operators why a limit with a `delay` denied a request. The text calls parking
/// "holding", as the `--http-hold` flag does.
fn parking_advice(limit: &str, parking_failure: ParkingFailure) -> String {
    let reason = match parking_failure {
        ParkingFailure::NoSlot => {
            "the node already holds the maximum number of delayed responses for this key or its API"
        }
        ParkingFailure::GatewayTimeout => {
            "the gateway is not known to wait that long: raise --http-hold, or Envoy's timeout"
        }
    };
    format!("limit `{limit}` denies requests that its `delay` would let wait, because {reason}")
}
