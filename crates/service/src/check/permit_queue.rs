//! The checks that wait at this node for permits of concurrency limits.
//!
//! A permit depends on other callers, so a waiting check must be decided again later. The queue only
//! says when. It is not replicated, and a waiter holds no permit.
//!
//! While there are waiters, one task reads their counters in this node's table, after each release at
//! this node and every [`SCAN_INTERVAL`]. It gives a *turn* to the oldest waiters that fit, and sets
//! their units aside until their attempts have ended. The log sees only those attempts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::runtime;
use tokio::sync::Notify;
use tokio::time::timeout;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_platform::clock::ticks::Stopwatch;
use tollkeeper_platform::metrics::wait_histogram::{WaitCounts, WaitOutcome};

use crate::{LoadedPolicy, Service, lock};

use super::deferred_writes::is_healthy;
use super::parking_slots::{ParkingFailure, ParkingGuard, Waiter};
use super::request::{ItemOutcome, ItemView, NextAttempt, Ticket, WaitStage};

/// How soon the queue notices a permit that has expired, or was released at another node.
const SCAN_INTERVAL: Duration = Duration::from_millis(5);

/// How far a ticket may be ahead of cluster time. If the last ticket is further ahead, that time has
/// moved backwards, as it can after an outage.
const TICKET_LEAD_MAX: Nanos = Nanos::from_millis(100);

/// The state of the queue. Relaxed ordering is enough, because the lock guards all that matters.
#[derive(Default)]
pub(super) struct PermitQueueState {
    queue: Mutex<Queue>,
    last_ticket: AtomicU64,
    /// Whether the task that scans the queue is running. Changes only under the lock.
    is_scanning: AtomicBool,
    wake_scanner: Notify,
}

#[derive(Default)]
struct Queue {
    entries: BTreeMap<Ticket, Entry>,
    /// The counters that hold up a waiter.
    contended: BTreeSet<Key>,
    waits: WaitCounts,
}

struct Entry {
    /// The charges to wait for, with one charge per counter.
    charges: Vec<Charge>,
    /// The counters that last lacked room for this waiter.
    blocked_by: Vec<Key>,
    /// The policy and records that `charges` were resolved under.
    loaded: Weak<LoadedPolicy>,
    _slot: ParkingGuard,
    /// The time since the check arrived at any node. The other times are readings of this stopwatch.
    age: Stopwatch,
    ends_at: Duration,
    /// The earliest time of the next turn, so that attempts which fail at once do not spin.
    retry_at: Duration,
    /// When the waiter is removed unless it is renewed. `None` if its owner is in this process.
    lapses_at: Option<Duration>,
    has_turn: bool,
    /// Whether to make the next attempt now.
    is_ready: bool,
    /// Also identifies the entry, because another waiter may get the same ticket later.
    signal: Arc<Notify>,
}

/// The part of the service that lets checks wait for permits.
#[derive(Clone, Copy)]
pub struct PermitQueue<'a>(pub(super) &'a Service);

impl<'a> PermitQueue<'a> {
    fn state(self) -> &'a PermitQueueState {
        &self.0.check.permit_queue
    }

    /// Returns the ticket for a check that arrives at `now`.
    pub(super) fn issue_ticket(self, now: Timestamp) -> Ticket {
        let unique = now.as_nanos()..now.after(TICKET_LEAD_MAX).as_nanos();
        let next = |last: u64| if unique.contains(&last) { last + 1 } else { unique.start };
        let last_ticket = &self.state().last_ticket;
        Ticket(next(last_ticket.update(Ordering::Relaxed, Ordering::Relaxed, next)))
    }

    /// Returns the number of waiters, and the durations of the waits that have ended.
    pub fn stats(self) -> (usize, WaitCounts) {
        let queue = lock(&self.state().queue);
        (queue.entries.len(), queue.waits)
    }

    /// Returns the keys among `keys` that hold up a waiter.
    pub(super) fn contended(self, keys: impl Iterator<Item = Key>) -> Vec<Key> {
        if !self.state().is_scanning.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let queue = lock(&self.state().queue);
        keys.filter(|key| queue.contended.contains(key)).collect()
    }

    /// Makes the queue look for free permits now.
    pub(super) fn wake(self) {
        if self.state().is_scanning.load(Ordering::Relaxed) {
            self.state().wake_scanner.notify_one();
        }
    }

    fn remove(self, queue: &mut Queue, ticket: Ticket, outcome: WaitOutcome) {
        let Some(entry) = queue.entries.remove(&ticket) else { return };
        queue.waits.record(outcome, entry.age.elapsed());
        entry.signal.notify_one();
        self.wake();
    }

    /// Removes the waiters that have lapsed, and wakes those that should make an attempt.
    fn scan(self, queue: &mut Queue) {
        let has_lapsed =
            |entry: &Entry| entry.lapses_at.is_some_and(|at| at <= entry.age.elapsed());
        let lapsed = queue.entries.iter().filter(|(_, entry)| has_lapsed(entry));
        for ticket in lapsed.map(|(ticket, _)| *ticket).collect::<Vec<_>>() {
            self.remove(queue, ticket, WaitOutcome::Abandoned);
        }

        let loaded = Arc::as_ptr(&self.0.loaded());
        // An attempt in an outage would only fail, and may leave a permit in doubt.
        let is_available = self.0.log().is_none_or(is_healthy);
        let mut counters = Counters { service: self.0, used: BTreeMap::new() };
        for entry in queue.entries.values().filter(|entry| entry.has_turn) {
            counters.set_aside(&entry.charges);
        }
        for entry in queue.entries.values_mut().filter(|entry| !entry.has_turn) {
            let full = entry.charges.iter().filter(|charge| !counters.has_room(charge));
            let full: Vec<Key> = full.map(|charge| charge.key).collect();
            if full.is_empty() {
                counters.set_aside(&entry.charges);
                entry.has_turn = is_available && entry.retry_at <= entry.age.elapsed();
            } else {
                entry.blocked_by = full;
            }
            if !entry.is_ready && (entry.has_turn || entry.loaded.as_ptr() != loaded) {
                entry.is_ready = true;
                entry.signal.notify_one();
            }
        }

        let blocked_by = queue.entries.values().flat_map(|entry| &entry.blocked_by);
        queue.contended = blocked_by.copied().collect();
    }
}

/// The units in use or set aside, of the counters that one scan has read.
struct Counters<'a> {
    service: &'a Service,
    used: BTreeMap<Key, u64>,
}

impl Counters<'_> {
    fn used(&mut self, charge: &Charge) -> &mut u64 {
        self.used.entry(charge.key).or_insert_with(|| {
            let (table, mut readings) = (self.service.state.table(), Vec::new());
            let clock = &mut self.service.clock.decision_clock();
            // Without a reading, the attempt finds out.
            let _ = table.pin().peek(core::slice::from_ref(charge), clock, &mut readings);
            readings.first().map_or(0, |reading| reading.used())
        })
    }

    fn has_room(&mut self, charge: &Charge) -> bool {
        self.used(charge).saturating_add(charge.cost) <= charge.quota.limit()
    }

    fn set_aside(&mut self, charges: &[Charge]) {
        for charge in charges {
            let used = self.used(charge);
            *used = used.saturating_add(charge.cost);
        }
    }
}

/// The task that scans the queue until it is empty.
struct Scanner(Option<Arc<Service>>);

impl Scanner {
    async fn run(mut self) {
        while let Some(service) = &self.0 {
            let state = service.permit_queue().state();
            let is_empty = {
                let mut queue = lock(&state.queue);
                service.permit_queue().scan(&mut queue);
                state.is_scanning.store(!queue.entries.is_empty(), Ordering::Relaxed);
                queue.entries.is_empty()
            };
            if is_empty {
                self.0 = None;
            } else {
                let _ = timeout(SCAN_INTERVAL, state.wake_scanner.notified()).await;
            }
        }
    }
}

impl Drop for Scanner {
    /// Lets the next waiter start another task, if this one's runtime has shut down.
    fn drop(&mut self) {
        if let Some(service) = &self.0 {
            service.check.permit_queue.is_scanning.store(false, Ordering::Relaxed);
        }
    }
}

/// A check's place in the queue. Dropping it removes the check.
pub(super) struct PermitWaiter {
    place: Place,
}

#[derive(Clone)]
struct Place {
    service: Arc<Service>,
    ticket: Ticket,
    signal: Arc<Notify>,
}

impl Place {
    /// Calls `f` unless the waiter has been removed.
    fn with_entry<R>(&self, f: impl FnOnce(&mut Entry) -> R) -> Option<R> {
        self.entry(&mut lock(&self.service.check.permit_queue.queue)).map(f)
    }

    fn entry<'q>(&self, queue: &'q mut Queue) -> Option<&'q mut Entry> {
        queue.entries.get_mut(&self.ticket).filter(|entry| Arc::ptr_eq(&entry.signal, &self.signal))
    }

    fn leave(&self, outcome: impl FnOnce(&Entry) -> WaitOutcome) {
        let mut queue = lock(&self.service.check.permit_queue.queue);
        if let Some(outcome) = self.entry(&mut queue).map(|entry| outcome(entry)) {
            self.service.permit_queue().remove(&mut queue, self.ticket, outcome);
        }
    }
}

impl PermitWaiter {
    /// Queues a check that has had a provisional denial, in the place of `previous` if there is one.
    /// The whole wait takes at most `max_wait`, and at most the `delay` of the limits that denied it.
    ///
    /// Returns `None` if the check cannot wait. Its next attempt must then be the last.
    pub(super) fn enqueue(
        service: &Arc<Service>,
        previous: Option<Self>,
        item: ItemView<'_>,
        loaded: &LoadedPolicy,
        max_wait: Nanos,
    ) -> Option<Self> {
        let (mut charges, mut blocked_by) = (Vec::<Charge>::new(), vec![]);
        for (position, charge, _) in item.awaitable_charges(loaded) {
            match charges.iter_mut().find(|known| known.key == charge.key) {
                Some(known) => known.cost = known.cost.saturating_add(charge.cost),
                None => charges.push(*charge),
            }
            if item.readings().get(position).is_some_and(|reading| !reading.fits) {
                blocked_by.push(charge.key);
            }
        }
        let max_wait = delay(item, loaded).map_or(max_wait, |delay| delay.min(max_wait));
        let may_wait = item.next_attempt() == Some(NextAttempt::WhenPermitIsFree);

        let mut queue = lock(&service.check.permit_queue.queue);
        // The guard must be dropped before any `PermitWaiter`.
        let place = match &previous {
            Some(previous) if previous.place.entry(&mut queue).is_some() => {
                Some(previous.place.clone())
            }
            _ if may_wait => insert(service, &mut queue, item, loaded, &charges),
            _ => None,
        };
        if let Some(place) = &place {
            queue.contended.extend(&blocked_by);
            if let Some(entry) = place.entry(&mut queue) {
                let now = entry.age.elapsed();
                let current = service.loaded_arc();
                entry.ends_at = match may_wait {
                    true => Duration::from_nanos(max_wait.get()),
                    false => now,
                };
                entry.retry_at = if entry.has_turn { now + SCAN_INTERVAL } else { now };
                entry.loaded = match core::ptr::eq(&raw const *current, loaded) {
                    true => Arc::downgrade(&current),
                    false => Weak::new(),
                };
                (entry.charges, entry.blocked_by) = (charges, blocked_by);
                (entry.has_turn, entry.is_ready) = (false, false);
            }
            start_scanner(service);
        }
        drop(queue);

        let place = place?;
        let is_same = |known: &Self| Arc::ptr_eq(&known.place.signal, &place.signal);
        Some(previous.filter(is_same).unwrap_or_else(|| Self { place }))
    }

    /// Returns the ticket, which differs from the item's if that was in use or in the future.
    pub(super) fn ticket(&self) -> Ticket {
        self.place.ticket
    }

    /// Returns `false` if the waiter has lapsed.
    pub(super) fn is_queued(&self) -> bool {
        self.place.with_entry(|_| ()).is_some()
    }

    /// Makes the waiter lapse after `duration`, unless this is called again.
    pub(super) fn renew(&self, duration: Duration) {
        self.place.with_entry(|entry| entry.lapses_at = Some(entry.age.elapsed() + duration));
    }

    /// Returns a future that yields `true` when the check should make its next attempt, or `false` after
    /// `longest`.
    pub(super) fn ready(&self, longest: Duration) -> impl Future<Output = bool> + Send + use<> {
        let (place, held) = (self.place.clone(), Stopwatch::start());
        let time_left = |entry: &mut Entry| {
            (!entry.is_ready).then(|| entry.ends_at.saturating_sub(entry.age.elapsed()))
        };
        async move {
            loop {
                let Some(left) = place.with_entry(time_left).flatten() else { return true };
                let longest = longest.saturating_sub(held.elapsed());
                if timeout(left.min(longest), place.signal.notified()).await.is_err() {
                    return left <= longest;
                }
            }
        }
    }

    /// Counts at least `waited` towards the wait. The ticket may say less, because cluster time can pause
    /// or move backwards.
    pub(super) fn raise_age(&self, waited: Duration) {
        self.place.with_entry(|entry| {
            entry.age = Stopwatch::starting_at(entry.age.elapsed().max(waited));
        });
    }

    /// Returns the time until the wait ends.
    pub(super) fn time_left(&self) -> Duration {
        let left = |entry: &mut Entry| entry.ends_at.saturating_sub(entry.age.elapsed());
        self.place.with_entry(left).unwrap_or_default()
    }

    /// Returns the stage of an attempt that is made now.
    pub(super) fn stage(&self) -> WaitStage {
        let stage = self.place.with_entry(|entry| match entry.has_turn {
            _ if entry.ends_at <= entry.age.elapsed() => WaitStage::Last,
            true => WaitStage::Turn,
            false => WaitStage::Queued,
        });
        stage.unwrap_or(WaitStage::Queued)
    }

    /// Removes the check, whose last attempt was `item`.
    pub(super) fn finish(self, item: ItemView<'_>, loaded: &LoadedPolicy) {
        self.place.leave(|_| match item.outcome() {
            ItemOutcome::Decided { decision, .. } if decision.verdict == Verdict::Allow => {
                WaitOutcome::Allowed
            }
            ItemOutcome::Decided { readings, .. } => match item.handle(loaded) {
                Some(handle) if item.lacks_only_permits(handle, readings) => WaitOutcome::Timeout,
                _ => WaitOutcome::Denied,
            },
            _ => WaitOutcome::Abandoned,
        });
    }
}

impl Drop for PermitWaiter {
    fn drop(&mut self) {
        self.place.leave(|_| WaitOutcome::Abandoned);
    }
}

/// Returns the shortest `delay` of the full limits that denied `item`.
///
/// A limit with room also denies an attempt out of turn, or in an outage. If no limit is full, this
/// returns the longest `delay` of those limits.
fn delay(item: ItemView<'_>, loaded: &LoadedPolicy) -> Option<Nanos> {
    let denials = || {
        item.awaitable_charges(loaded).filter_map(|(position, _, delay)| {
            let reading = item.readings().get(position).filter(|reading| !reading.fits)?;
            Some((reading.remaining() < reading.cost, delay))
        })
    };
    let shortest = denials().filter_map(|(is_full, delay)| is_full.then_some(delay)).min();
    shortest.or_else(|| denials().map(|(_, delay)| delay).max())
}

/// Adds an entry for `item`, if there is a parking slot. The caller completes the entry.
fn insert(
    service: &Arc<Service>,
    queue: &mut Queue,
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    charges: &[Charge],
) -> Option<Place> {
    let now = service.now();
    // Another node could not tell the age of a ticket from the future.
    let mut ticket = item.ticket()?.min(service.permit_queue().issue_ticket(now.time));
    let mut age = Duration::from_nanos(ticket.age(now.time)?.get());
    if item.has_waited() {
        // Cluster time omits an outage that the check has waited through, and wall time steps over it.
        let stepped = service.state.wall_time_steps().since(Timestamp::from_nanos(ticket.0), now);
        age = age.saturating_add(Duration::from_nanos(stepped.get()));
    }
    let handle = item.handle(loaded)?;
    let waiter = Waiter {
        api: handle.api_number(),
        keys: charges.iter().map(|charge| charge.key).collect(),
    };
    let Some(slot) = service.try_acquire_parking_slot(&loaded.policy, waiter) else {
        service.advise_on_parking(handle.limit(charges.first()?.limit)?, ParkingFailure::NoSlot);
        return None;
    };

    while queue.entries.contains_key(&ticket) {
        ticket = Ticket(ticket.0.wrapping_add(1));
    }
    let signal = Arc::<Notify>::default();
    let entry = Entry {
        charges: Vec::new(),
        blocked_by: Vec::new(),
        loaded: Weak::new(),
        _slot: slot,
        age: Stopwatch::starting_at(age),
        ends_at: age,
        retry_at: age,
        lapses_at: None,
        has_turn: false,
        is_ready: false,
        signal: Arc::clone(&signal),
    };
    queue.entries.insert(ticket, entry);
    Some(Place { service: Arc::clone(service), ticket, signal })
}

/// Starts or wakes the scanning task. The caller must hold the queue's lock.
fn start_scanner(service: &Arc<Service>) {
    service.permit_queue().wake();
    if let Ok(runtime) = runtime::Handle::try_current()
        && !service.check.permit_queue.is_scanning.swap(true, Ordering::Relaxed)
    {
        runtime.spawn(Scanner(Some(Arc::clone(service))).run());
    }
}

#[cfg(test)]
mod tests;
