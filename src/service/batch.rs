//! The requests of one read, for the async frontends: HTTP, Envoy and Redis.
//!
//! They add requests to a [`Batch`], await [`Batch::decide`], and read the outcomes. The binary
//! frontend polls its connections itself, so it does without a batch, and uses [`Requests`],
//! [`Decider`] and [`PendingRequests`] directly.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::clock::LocalClock;
use crate::engine::charge::{Amend, Charge};
use crate::engine::permit::PermitId;
use crate::engine::reservation::{Receipt, Step};
use crate::engine::store::CallOutcome;
use crate::engine::table::Stamp;
use crate::engine::time::{Nanos, Now, Timestamp};
use crate::metrics::cells::Protocol;
use crate::policy::{Handle, Principals, Rendered, Request, RequestPart};

use super::consensus::PendingRequests;
use super::decide::Decider;
use super::request::{Intent, ItemOutcome, PartOutcome, Requests, ServiceView};
use super::{Author, LoadedPolicy, Problem, Service, ShownToken, StatedRate};

/// The most buffers that a thread keeps for later batches.
const SPARE_MAX: usize = 16;

/// A decider and a clock that all connections of one thread share. A connection locks them while it
/// decides, never while it waits.
pub struct SharedDecider(Mutex<Inner>);

struct Inner {
    decider: Decider,
    clock: LocalClock,
    spare: Vec<Requests>,
}

impl SharedDecider {
    /// A decider for one thread of the frontend that speaks `protocol`.
    pub fn new(protocol: Protocol, service: &Arc<Service>) -> Arc<Self> {
        let decider = Decider::new(protocol, Arc::clone(service));
        let clock = service.clock.local();
        Arc::new(Self(Mutex::new(Inner { decider, clock, spare: Vec::new() })))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `ask` with the decider, for callers that need the service or the thread's counts.
    pub fn with<R>(&self, ask: impl FnOnce(&mut Decider) -> R) -> R {
        ask(&mut self.lock().decider)
    }

    /// The principals that are in force.
    pub fn principals(&self) -> Arc<Principals> {
        Arc::clone(&self.lock().decider.service.policy.load().principals)
    }

    /// How long a client must wait for the answer to its token, see [`Decider::token_pause`].
    pub fn token_pause(&self, client: IpAddr, token: ShownToken) -> Duration {
        self.lock().decider.token_pause(client, token)
    }

    /// The time by the clock that decides requests.
    pub fn now(&self) -> Timestamp {
        self.lock().clock.now().time
    }

    /// When a request arrived that is read now, see [`Clock::arrival`](crate::clock::Clock::arrival).
    pub fn arrival(&self) -> Timestamp {
        let mut inner = self.lock();
        let now = inner.clock.now().time;
        inner.decider.service.clock.arrival(now)
    }

    /// Counts answered requests, and how many of them were answered with an error.
    pub fn count_requests(&self, requests: u64, errors: u64) {
        let inner = self.lock();
        inner.decider.cells.requests.add(requests);
        inner.decider.cells.errors.add(errors);
    }

    /// Counts an answered request that cannot change a counter, and so needs no snapshot.
    pub fn count_probe(&self, is_error: bool) {
        let inner = self.lock();
        inner.decider.cells.probes.add(1);
        inner.decider.cells.errors.add(is_error.into());
    }

    /// Counts a connection that was closed because it broke the protocol or missed a deadline.
    pub fn count_dropped(&self) {
        self.lock().decider.cells.connections_dropped.add(1);
    }
}

/// The requests of one read, all under the same policy.
pub struct Batch {
    decider: Arc<SharedDecider>,
    loaded: Arc<LoadedPolicy>,
    requests: Requests,
}

impl Drop for Batch {
    fn drop(&mut self) {
        let mut requests = core::mem::take(&mut self.requests);
        let spare = &mut self.decider.lock().spare;
        if requests.is_worth_keeping() && spare.len() < SPARE_MAX {
            requests.clear();
            spare.push(requests);
        }
    }
}

impl Batch {
    /// An empty batch under the policy in force.
    pub fn new(decider: &Arc<SharedDecider>) -> Self {
        let (loaded, requests) = {
            let mut inner = decider.lock();
            let loaded = inner.decider.service.policy.load_full();
            (loaded, inner.spare.pop().unwrap_or_default())
        };
        Self { decider: Arc::clone(decider), loaded, requests }
    }

    /// Sets the time, by [`SharedDecider::now`], from which the client no longer waits for an item.
    /// See [`Requests::set_deadline`].
    pub fn set_deadline(&mut self, index: usize, deadline: Timestamp) {
        self.requests.set_deadline(index, deadline);
    }

    /// See [`Requests::set_rate`].
    pub fn set_rate(&mut self, index: usize, part: usize, rate: StatedRate) {
        self.requests.set_rate(index, part, rate);
    }

    /// Says who changes counters, see [`Requests::set_author`].
    pub fn set_author(&mut self, author: Author) {
        self.requests.set_author(author);
    }

    /// The policy that resolves the batch.
    pub fn loaded(&self) -> &Arc<LoadedPolicy> {
        &self.loaded
    }

    /// The number of items.
    pub fn len(&self) -> usize {
        self.requests.len()
    }

    /// Whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// See [`Requests::check`]. Here and below, the handle must be from [`Batch::loaded`].
    pub fn check(&mut self, handle: &Handle, request: &Request<'_>, intent: Intent) -> usize {
        self.requests.check(handle, request, intent)
    }

    /// See [`Requests::check_together`].
    pub fn check_together(
        &mut self,
        handle: &Handle,
        parts: &[RequestPart<'_>],
        intent: Intent,
    ) -> usize {
        self.requests.check_together(handle, parts, intent)
    }

    /// See [`Requests::inline`].
    pub fn inline(&mut self, charges: &[Charge], intent: Intent) -> usize {
        self.requests.inline(charges, intent)
    }

    /// See [`Requests::amend`].
    pub fn amend(
        &mut self,
        handle: &Handle,
        part: &RequestPart<'_>,
        limit: Option<u16>,
        amend: Amend,
    ) -> usize {
        self.requests.amend(handle, part, limit, amend, None)
    }

    /// See [`Requests::amend_inline`].
    pub fn amend_inline(&mut self, charge: Charge, amend: Amend) -> usize {
        self.requests.amend_inline(charge, amend, None)
    }

    /// See [`Requests::reserve`].
    pub fn reserve(
        &mut self,
        handle: &Handle,
        request: &Request<'_>,
        at_least: &[u64],
        lease: Option<Nanos>,
    ) -> usize {
        self.requests.reserve(handle, request, at_least, lease, None)
    }

    /// See [`Requests::follow_up`].
    pub fn follow_up(&mut self, step: Step) -> usize {
        self.requests.follow_up(step)
    }

    /// See [`Requests::receipt`].
    pub fn receipt(&self, index: usize) -> Option<&Receipt> {
        self.requests.receipt(index)
    }

    /// See [`Requests::call`].
    pub fn call(&mut self, calls: &[u8]) -> usize {
        let bytes_max = self.decider.with(|of| of.service.redis.bytes_max.load(Ordering::Relaxed));
        self.requests.call(calls, bytes_max)
    }

    /// See [`Requests::called`].
    pub fn called(&self, index: usize) -> Result<&[CallOutcome], Problem> {
        self.requests.called(index)
    }

    /// See [`Requests::release`].
    pub fn release(&mut self, permit: PermitId) -> usize {
        self.requests.release(permit)
    }

    /// See [`Requests::renew`].
    pub fn renew(&mut self, permit: PermitId, lease: Option<Nanos>) -> usize {
        self.requests.renew(permit, lease)
    }

    /// Decides all items in order, as of the same time.
    pub async fn decide(&mut self) {
        if let Some((pending, began_at)) = self.begin() {
            // Boxed, because most batches are decided at once and should not reserve this space.
            (self.requests, self.loaded) = Box::pin(pending).await;
            let decider = Arc::clone(&self.decider);
            let Inner { decider, clock, .. } = &mut *decider.lock();
            self.finish(decider, &mut clock.stamp());
            self.count_duration(decider, began_at, clock.now());
        }
        if let Some(save) = self.requests.take_pending_save()
            && let Err(not_saved) = save.await
        {
            self.requests.fail_unsaved_sets(not_saved);
        }
    }

    /// Decides all items, unless some must go through the cluster's log. Then it submits those, and
    /// [`Batch::decide`] waits for them before it decides the rest. Also returns when it began.
    fn begin(&mut self) -> Option<(PendingRequests, Timestamp)> {
        let decider = Arc::clone(&self.decider);
        let Inner { decider, clock, .. } = &mut *decider.lock();
        let mut stamp = clock.stamp();
        let began_at = stamp.now().time;
        self.resolve(decider);
        if decider.service.consensus.get().is_some() {
            let requests = &mut self.requests;
            let pending =
                PendingRequests::submit(&decider.service, &self.loaded, requests, &mut stamp);
            if let Some(pending) = pending {
                return Some((pending, began_at));
            }
        }
        self.finish(decider, &mut stamp);
        self.count_duration(decider, began_at, stamp.renew());
        None
    }

    fn count_duration(&self, decider: &Decider, began_at: Timestamp, now: Now) {
        let took = now.time.since(began_at);
        decider.cells.duration(took.get(), self.requests.len() as u64);
    }

    fn resolve(&mut self, decider: &mut Decider) {
        let table = decider.service.table.load_full();
        let view = ServiceView { loaded: &self.loaded, pinned: &table.pin() };
        for index in 0..self.requests.len() {
            // If the request does not fit the policy, the item says so.
            let _ = decider.resolve(&mut self.requests, index, view);
        }
    }

    fn finish<F: FnMut() -> Now>(&mut self, decider: &mut Decider, stamp: &mut Stamp<F>) {
        let table = decider.service.table.load_full();
        let view = ServiceView { loaded: &self.loaded, pinned: &table.pin() };
        for index in 0..self.requests.len() {
            decider.decide(&mut self.requests, index, view, stamp);
        }
        decider.end_batch();
    }

    /// Decides all items at the time that the caller gives.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn decide_at<F: FnMut() -> Now>(&mut self, stamp: &mut Stamp<F>) {
        let decider = Arc::clone(&self.decider);
        let decider = &mut decider.lock().decider;
        self.resolve(decider);
        self.finish(decider, stamp);
    }

    /// The outcome of an item.
    pub fn outcome(&self, index: usize) -> ItemOutcome<'_> {
        self.requests.outcome(index)
    }

    /// The outcome of one part of a [`Batch::check_together`].
    pub fn part(&self, index: usize, part: usize) -> PartOutcome<'_> {
        self.requests.part(&self.loaded, index, part)
    }

    /// The handle that an item uses, if it uses one.
    pub fn handle(&self, index: usize) -> Option<&Handle> {
        self.requests.handle(&self.loaded, index)
    }

    /// See [`Requests::render`].
    pub fn render(&self, index: usize, out: &mut Rendered) -> Option<()> {
        self.requests.render(&self.loaded, index, out)
    }
}

#[cfg(test)]
mod tests;
