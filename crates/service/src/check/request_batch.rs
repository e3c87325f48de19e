//! An async interface to a [`BatchDriver`], for the HTTP, Envoy and Redis frontends.
//!
//! A frontend adds requests to a [`RequestBatch`], awaits [`RequestBatch::decide`] and reads the
//! outcomes.

use std::future::poll_fn;
use std::net::IpAddr;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now, Timestamp};
use tollkeeper_platform::clock::LocalClock;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::{Handle, Principals, RenderedReply};

use crate::observe::tail::Caller;
use crate::{DISCONNECTED_EARLY, RawIdempotencyKey, Service, TokenValidity, UnservedCause};

use super::batch::Batch;
use super::batch_driver::BatchDriver;
use super::decide::Decider;
use super::denial_shortcut::{EarlierReads, RecentDenials};
use super::request::PartOutcome;

/// How many idle batches a thread keeps for reuse. In a cluster, each of its connections may
/// have a batch waiting.
const SPARE_MAX: usize = 64;

/// A [`Decider`] and a clock that all connections of one thread share. The lock is never held
/// across an `await`.
pub struct SharedDecider(Mutex<Inner>);

struct Inner {
    decider: Decider,
    clock: LocalClock,
    /// Covers all connections of the thread.
    recent_denials: RecentDenials,
    #[expect(clippy::vec_box, reason = "futures take them, and move several times")]
    spare: Vec<Box<BatchDriver>>,
}

impl SharedDecider {
    pub fn new(protocol: Protocol, service: &Arc<Service>) -> Arc<Self> {
        let decider = Decider::new(protocol, Arc::clone(service));
        let clock = service.clock.local();
        Arc::new(Self(Mutex::new(Inner {
            decider,
            clock,
            recent_denials: RecentDenials::default(),
            spare: Vec::new(),
        })))
    }

    #[inline]
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn with<R>(&self, f: impl FnOnce(&mut Decider) -> R) -> R {
        f(&mut self.lock().decider)
    }

    pub fn principals(&self) -> Arc<Principals> {
        Arc::clone(&self.lock().decider.service.policy.load().principals)
    }

    /// Returns how long to delay the response to a client's token. See [`Decider::auth_delay`].
    pub fn auth_delay(&self, client: IpAddr, token: TokenValidity) -> Duration {
        self.lock().decider.auth_delay(client, token)
    }

    pub fn cluster_time(&self) -> Timestamp {
        self.lock().clock.now().time
    }

    pub fn now(&self) -> Now {
        self.lock().clock.now()
    }

    /// Returns the earliest time at which a request that is read now may have arrived, allowing for
    /// a pause of the process.
    pub fn arrival_time(&self) -> Timestamp {
        let mut inner = self.lock();
        let now = inner.clock.now().time;
        inner.decider.service.clock.earliest_arrival(now)
    }

    /// Counts requests that got a response. `errors` is how many of them got an error.
    #[inline]
    pub fn count_requests(&self, requests: u64, errors: u64) {
        let inner = self.lock();
        inner.decider.cells.requests.add(requests);
        inner.decider.cells.errors.add(errors);
    }

    /// Counts a request that cannot change a counter, and so does not call for a snapshot.
    pub fn count_probe(&self, is_error: bool) {
        let inner = self.lock();
        inner.decider.cells.probes.add(1);
        inner.decider.cells.errors.add(is_error.into());
    }

    /// Counts a connection that was closed for a protocol violation or a timeout.
    pub fn count_dropped(&self) {
        self.lock().decider.cells.connections_dropped.add(1);
    }
}

/// The requests of one read, all under the same policy. Their handles must come from
/// [`Batch::loaded`].
pub struct RequestBatch {
    decider: Arc<SharedDecider>,
    caller: Caller,
    /// `None` only during drop.
    driver: Option<Box<BatchDriver>>,
}

impl Deref for RequestBatch {
    type Target = Batch;

    #[inline]
    fn deref(&self) -> &Batch {
        self.driver.as_deref().expect("the batch is not being dropped")
    }
}

impl DerefMut for RequestBatch {
    #[inline]
    fn deref_mut(&mut self) -> &mut Batch {
        self.driver.get_or_insert_default()
    }
}

impl Drop for RequestBatch {
    fn drop(&mut self) {
        let Some(mut driver) = self.driver.take() else { return };
        // The HTTP library drops a request whose client has disconnected.
        let has_lost_decision = driver.awaits_decision();
        driver.end();

        let Inner { decider, spare, .. } = &mut *self.decider.lock();
        if has_lost_decision {
            let port = decider.service.connections(decider.cells.protocol());
            port.unserved.record(UnservedCause::CallerGone, None, &DISCONNECTED_EARLY);
        }
        if driver.is_reusable() && spare.len() < SPARE_MAX {
            spare.push(driver);
        }
    }
}

impl RequestBatch {
    /// Creates an empty batch under the current policy.
    pub fn new(decider: &Arc<SharedDecider>) -> Self {
        Self::with_caller(decider, Caller::internal)
    }

    /// Creates an empty batch for the requests of the client at `address`.
    pub fn for_client(decider: &Arc<SharedDecider>, address: IpAddr) -> Self {
        Self::with_caller(decider, |protocol| Caller::new(protocol, address))
    }

    /// Creates an empty batch for the forward-auth requests of the proxy at `address`.
    pub fn for_proxy(decider: &Arc<SharedDecider>, address: IpAddr) -> Self {
        Self::with_caller(decider, |_| Caller::forward_auth(address))
    }

    #[inline]
    fn with_caller(decider: &Arc<SharedDecider>, caller: impl FnOnce(Protocol) -> Caller) -> Self {
        let mut inner = decider.lock();
        let mut driver = inner.spare.pop().unwrap_or_default();
        driver.begin(inner.decider.service.policy.load_full());
        let caller = caller(inner.decider.cells.protocol());
        Self { decider: Arc::clone(decider), caller, driver: Some(driver) }
    }

    /// Returns an empty batch with the same decider.
    pub(super) fn sibling(&self) -> Self {
        Self::new(&self.decider)
    }

    pub fn service(&self) -> Arc<Service> {
        Arc::clone(&self.decider.lock().decider.service)
    }

    /// Sets the idempotency key of the item that was added last.
    pub fn set_last_idempotency_key(&mut self, handle: &Handle, key: RawIdempotencyKey<'_>) {
        let index = self.len() - 1;
        self.service().idempotency().set_key(self, index, handle, key);
    }

    /// Resolves the items, for a caller that needs their charges before [`Self::decide`].
    pub(super) fn resolve_items(&mut self) {
        self.driver.get_or_insert_default().resolve(&mut self.decider.lock().decider);
    }

    /// Resolves all items and decides them in order, as of the same time. Waits for the log or the
    /// disk if necessary.
    pub async fn decide(&mut self) {
        let Self { decider: shared, caller, driver } = self;
        let driver = &mut **driver.get_or_insert_default();
        let read_at = {
            let Inner { decider, clock, recent_denials, .. } = &mut *shared.lock();
            submit(driver, *caller, decider, recent_denials, &mut clock.decision_clock())
        };

        if driver.is_in_log() {
            poll_fn(|context| driver.poll(context)).await;
            let Inner { decider, clock, recent_denials, .. } = &mut *shared.lock();
            finish(driver, *caller, read_at, decider, recent_denials, &mut clock.decision_clock());
        }

        if let Some(save) = driver.take_pending_save()
            && let Err(not_saved) = save.await
        {
            driver.fail_unsaved_sets(not_saved);
        }
    }

    /// Decides all items by `clock`, on a standalone node.
    #[cfg(any(test, feature = "testing"))]
    pub fn decide_at<F: FnMut() -> Now>(&mut self, clock: &mut DecisionClock<F>) {
        let Inner { decider, recent_denials, .. } = &mut *self.decider.lock();
        submit(self.driver.get_or_insert_default(), self.caller, decider, recent_denials, clock);
    }

    pub fn part(&self, index: usize, part: usize) -> PartOutcome<'_> {
        self.item(index).part(self.loaded(), part)
    }

    pub fn handle(&self, index: usize) -> Option<&Handle> {
        self.item(index).handle(self.loaded())
    }

    pub fn render(&self, index: usize, out: &mut RenderedReply) -> Option<()> {
        self.item(index).render(self.loaded(), out)
    }
}

/// Submits the items, and finishes them unless they wait for the log. Returns the time at the start.
fn submit<F: FnMut() -> Now>(
    driver: &mut BatchDriver,
    caller: Caller,
    decider: &mut Decider,
    recent_denials: &mut RecentDenials,
    clock: &mut DecisionClock<F>,
) -> Timestamp {
    let read_at = clock.now().time;
    if let Some(within) = decider.service.check.local.decision_timeout.get()
        && matches!(decider.cells.protocol(), Protocol::Http | Protocol::Resp)
        && driver.items().any(|item| item.has_fallback())
    {
        // Fallback begins three quarters of the way to the deadline, so a deadline at four thirds
        // of `within` yields a response after `within`.
        driver.respond_before(read_at.after(Nanos::new(within.get() / 3 * 4)));
    }

    driver.submit(decider, EarlierReads::after(*recent_denials), clock);
    if !driver.is_in_log() {
        finish(driver, caller, read_at, decider, recent_denials, clock);
    }
    read_at
}

fn finish<F: FnMut() -> Now>(
    driver: &mut BatchDriver,
    caller: Caller,
    read_at: Timestamp,
    decider: &mut Decider,
    recent_denials: &mut RecentDenials,
    clock: &mut DecisionClock<F>,
) {
    let table = decider.service.state.table();
    driver.finish(decider, &table.pin(), clock, || caller);
    recent_denials.record(driver, &decider.service);
    decider.cells.record_duration(clock.refresh().time.since(read_at).get(), driver.len() as u64);
}

#[cfg(test)]
mod tests;
