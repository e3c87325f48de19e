//! Delays responses on behalf of gateways that cannot delay a request themselves.
//!
//! A limit can allow a request after a [delay](tollkeeper_engine::delay). For HTTP and Envoy
//! callers the node enforces the delay by *parking* the request: it withholds the response until
//! the delay has passed. A request that waits for a [permit](super::permit_queue) is parked in the same
//! way, and decided again when its turn comes.
//!
//! A gateway that times out may fail open, so a request is parked only for as long as its gateway
//! is known to wait. It also needs one of a bounded number of slots (see `parking_slots`).
//! Otherwise the request is denied.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::sleep;
use tollkeeper_engine::charge::{Charge, Effect};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::time::Nanos;
use tollkeeper_platform::clock::ticks::Stopwatch;
use tollkeeper_policy::Handle;

use crate::Service;

use super::billing::GapTime;
use super::deferred_writes::DeferredWrites;
use super::error::CheckError;
use super::parking_slots::{ParkingFailure, ParkingGuard, Waiter};
use super::permit_queue::PermitWaiter;
use super::permit_waits::{PermitWaits, WaitBound};
use super::request::{ItemOutcome, WaitStage};
use super::request_batch::RequestBatch;

/// How often a parked request checks whether the node is shutting down.
const DRAIN_POLL_INTERVAL: Nanos = Nanos::from_millis(500);

/// A check's last attempt is at the latest this one. Only a call with other requests keeps the outcomes
/// of all attempts, so other checks have no such maximum.
const ATTEMPTS_MAX: u32 = 256;

/// How long an attempt may still wait for the log once the wait for a permit has ended. A log without a
/// leader takes seconds to give up, and the gateway might fail open meanwhile.
const LOG_GRACE: Duration = Duration::from_millis(250);

impl RequestBatch {
    /// Decides the batch, after waiting for a permit if necessary. Then waits out the longest delay
    /// among its decisions.
    ///
    /// `max_wait` returns how long the caller can wait, or `None` to use `--http-hold`. If the caller
    /// leaves, drop the future.
    pub async fn decide_and_park(&mut self, max_wait: impl FnOnce() -> Option<Nanos>) {
        self.decide_and_park_until(max_wait, pending()).await;
    }

    /// Like [`Self::decide_and_park`], for a frontend that never drops the future. Once `caller_left`
    /// completes, a check stops waiting for a permit and keeps its provisional denial.
    pub async fn decide_and_park_until(
        &mut self,
        max_wait: impl FnOnce() -> Option<Nanos>,
        caller_left: impl Future<Output = ()>,
    ) {
        let delays = |index| self.handle(index).is_some_and(|handle| handle.limits().has_delays());
        if !(0..self.len()).any(delays) {
            return self.decide().await;
        }
        // Boxing keeps the future small for checks that have no delay.
        Box::pin(self.park(max_wait(), DelayedBy::Node, caller_left)).await;
    }

    /// Decides the batch for a caller that applies a bucket's delay itself. A check still waits here for
    /// a permit, for at most `--http-hold`.
    pub async fn decide_and_await_permit(&mut self) {
        if self.check_that_may_wait().is_none() {
            return self.decide().await;
        }
        Box::pin(self.park(None, DelayedBy::Caller, pending())).await;
    }

    async fn park(
        &mut self,
        max_wait: Option<Nanos>,
        delayed_by: DelayedBy,
        caller_left: impl Future<Output = ()>,
    ) {
        let service = self.service();
        let max_wait = max_wait.or(service.check.http_park_max.get().copied()).unwrap_or_default();
        let may_park = max_wait != Nanos::ZERO && !service.is_draining();
        let Some(index) = self.check_that_may_wait().filter(|_| may_park) else {
            let slot = self.decide_with_slot(&service, max_wait, delayed_by).await;
            return self.wait_out_delay(&service, slot).await;
        };

        let (waited, arrived_at) = (Stopwatch::start(), service.now().time);
        // Cluster time can pause or move backwards during the wait, unlike the caller's timeout.
        let caller_timeout = self.caller_deadline().map(|at| at.since(arrived_at));
        let (mut waits, bound) = (PermitWaits::default(), WaitBound::Parked(max_wait));
        waits.begin_attempt(&service, self, index, None, bound, arrived_at);
        let (mut attempts, mut caller_left) = (0, pin!(caller_left));
        let slot = loop {
            let resolved_under = Arc::clone(self.loaded());
            let left =
                Nanos::new(max_wait.get().saturating_sub(waited.elapsed().as_nanos() as u64));
            let slot = self.decide_with_slot(&service, left, delayed_by).await;
            let item = self.item(index);
            if item.has_waited()
                && matches!(item.outcome(), ItemOutcome::Failed(CheckError::StaleHandle(_)))
            {
                self.restart(index, resolved_under);
                self.item_mut(index).deny_as_last_attempt();
                continue;
            }
            let slot = slot.filter(|_| !item.has_provisional_denial());
            let Some(ticket) = waits.end_attempt(&service, item, self.loaded(), bound) else {
                break slot;
            };

            let waiter = waits.waiter(ticket);
            waiter.inspect(|waiter| waiter.raise_age(waited.elapsed()));
            let Some(may_wait) = await_turn(&service, waiter, caller_left.as_mut()).await else {
                return;
            };
            attempts += u32::from(index > 0);

            // After a pause of the process, the caller may have given up long ago.
            let is_overdue =
                waited.elapsed() > Duration::from_nanos(max_wait.get() + DRAIN_POLL_INTERVAL.get());
            let current = service.loaded_arc();
            let layout = |index, loaded| self.item(index).handle(loaded).map(Handle::layout);
            let must_deny = is_overdue
                || (0..=index).any(|index| layout(index, &current) != layout(index, self.loaded()));
            let (loaded, now) =
                (if must_deny { Arc::clone(self.loaded()) } else { current }, service.now().time);
            self.restart(index, loaded);
            if waiter.is_some() {
                waits.begin_attempt(&service, self, index, Some(ticket), bound, now);
            }
            if must_deny {
                self.item_mut(index).deny_as_last_attempt();
            } else if !may_wait || attempts >= ATTEMPTS_MAX {
                self.item_mut(index).set_wait_stage(WaitStage::Last);
            }
            let timeout = attempt_timeout(caller_timeout, waited.elapsed(), waiter);
            self.set_caller_deadline(timeout.map(|left| now.after(left)));
        };
        self.wait_out_delay(&service, slot).await;
    }

    /// Returns the index of the batch's only check, if that comes last and its API has a concurrency
    /// limit with `delay`.
    fn check_that_may_wait(&self) -> Option<usize> {
        let index = self.items().position(|item| item.is_check())?;
        let has_waits = self.handle(index)?.limits().has_permit_waits();
        (has_waits && index == self.len() - 1).then_some(index)
    }

    /// Acquires one slot for the whole batch, counted against each key whose bucket has a delay.
    fn try_acquire_slot(&mut self, service: &Arc<Service>) -> Option<ParkingGuard> {
        self.resolve_items();
        let mut waiter = Waiter { api: 0, keys: BTreeSet::new() };
        for item in self.items().skip(self.restarted_from()) {
            let handle = item.handle(self.loaded());
            let Some(handle) = handle.filter(|handle| handle.limits().has_delays()) else {
                continue;
            };
            let delays = |charge: &&Charge| {
                charge.effect == Effect::Enforce
                    && handle
                        .limit(charge.limit)
                        .is_some_and(|limit| limit.charging.delay.is_some())
            };
            waiter.keys.extend(item.charges().iter().filter(delays).map(|charge| charge.key));
            waiter.api = handle.api_number();
        }

        service.try_acquire_parking_slot(&self.loaded().policy, waiter)
    }

    fn set_max_delay(&mut self, max_delay: Nanos) {
        (0..self.len()).for_each(|index| self.item_mut(index).set_max_delay(max_delay));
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

    /// Decides the batch. Returns a slot if buckets were allowed to delay it for up to `max_wait`.
    async fn decide_with_slot(
        &mut self,
        service: &Arc<Service>,
        max_wait: Nanos,
        delayed_by: DelayedBy,
    ) -> Option<ParkingGuard> {
        let delays =
            |handle: &Handle| handle.limits().iter().any(|limit| limit.charging.delay.is_some());
        let may_park = delayed_by == DelayedBy::Node
            && max_wait != Nanos::ZERO
            && !service.is_draining()
            && (0..self.len()).any(|index| self.handle(index).is_some_and(delays));
        if delayed_by == DelayedBy::Node {
            self.set_max_delay(if may_park { max_wait } else { Nanos::ZERO });
        }
        let slot = if may_park { self.try_acquire_slot(service) } else { None };
        let lacks_slot = may_park && slot.is_none();
        if lacks_slot {
            let (first, loaded) = (self.restarted_from(), Arc::clone(self.loaded()));
            self.restart(first, loaded);
            self.set_max_delay(Nanos::ZERO);
        }
        self.decide().await;

        for item in self.items().filter(|item| !item.has_provisional_denial()) {
            let ItemOutcome::Decided { decision, limits, .. } = item.outcome() else { continue };
            let limit =
                decision.binding.and_then(|at| limits.get(at)).zip(item.handle(self.loaded()));
            let limit = limit.and_then(|(at, handle)| handle.limits().get(usize::from(*at)));
            let Some(limit) = limit.filter(|_| decision.verdict == Verdict::Deny) else { continue };
            let delay = limit.charging.delay.filter(|_| delayed_by == DelayedBy::Node);
            let permit_wait = limit.charging.permit_wait.filter(|_| item.wait_stage().is_none());
            let parking_failure = match delay.or(permit_wait) {
                Some(_) if lacks_slot => ParkingFailure::NoSlot,
                Some(delay) if delay > max_wait => ParkingFailure::GatewayTimeout,
                _ => continue,
            };
            service.advise_on_parking(limit, parking_failure);
        }
        slot
    }

    async fn wait_out_delay(&mut self, service: &Service, slot: Option<ParkingGuard>) {
        let Some(slot) = slot else { return };
        let mut delay = Nanos::ZERO;
        // Date fallback decisions now, because the node may catch up while they are parked.
        let mut gap_times = BTreeMap::new();
        for (index, item) in self.items().enumerate() {
            let ItemOutcome::Decided { decision, .. } = item.outcome() else { continue };
            delay = delay.max(decision.delay);
            if decision.delay != Nanos::ZERO && item.fallback_cause().is_some() {
                gap_times.insert(index, GapTime::for_fallback(service, decision.now));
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

/// Returns the time within which a further attempt needs a response, after a wait of `waited`.
fn attempt_timeout(
    caller_timeout: Option<Nanos>,
    waited: Duration,
    waiter: Option<&PermitWaiter>,
) -> Option<Nanos> {
    let elapsed = waited.as_nanos() as u64;
    let for_caller = caller_timeout.map(|timeout| timeout.get().saturating_sub(elapsed));
    // A check stops waiting for the log three quarters of the way to its deadline.
    let for_wait = waiter.map(|waiter| (waiter.time_left() + LOG_GRACE).as_nanos() as u64 / 3 * 4);
    for_caller.into_iter().chain(for_wait).min().map(Nanos::new)
}

/// Waits until a check should make its next attempt, and returns whether the check may wait again
/// afterwards. Returns `None` if the caller leaves first.
async fn await_turn(
    service: &Service,
    waiter: Option<&PermitWaiter>,
    mut caller_left: Pin<&mut impl Future<Output = ()>>,
) -> Option<bool> {
    while let Some(waiter) = waiter.filter(|_| !service.is_draining()) {
        let mut ready = pin!(waiter.ready(Duration::from_nanos(DRAIN_POLL_INTERVAL.get())));
        let is_ready = poll_fn(|context| match caller_left.as_mut().poll(context) {
            Poll::Ready(()) => Poll::Ready(None),
            Poll::Pending => ready.as_mut().poll(context).map(Some),
        });
        if is_ready.await? {
            return Some(true);
        }
    }
    Some(false)
}

/// Who waits out the delay of a bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DelayedBy {
    Node,
    Caller,
}
