//! Local fallback: deciding requests on one node while the log is unavailable.
//!
//! A node that cannot replicate must still respond. Failing open removes all limits, failing closed
//! causes an outage, and counting from zero gives exhausted keys a new quota. Charging the node's
//! own table would make the replicas diverge.
//!
//! The node therefore keeps *fallback counters*, which hold only the units that it admitted
//! locally. They are outside [`State`](crate::state::State), so no hash, snapshot or other node
//! sees them. A request passes if the table's usage, the fallback units and the cost fit together.
//!
//! Each local decision yields a [`LocalAdmission`]. Once the request's [`Resolution`] is known, a
//! [`Correction`] makes the table agree with the response that was sent. Corrections and pending
//! totals events are the node's *deferred writes*, which it flushes when the log is available
//! again. `docs/operating/outages.md` describes this for users.
//!
//! # Invariants
//!
//! - Fallback units count until they are in the table or have expired. So beyond what the log
//!   admits, each incarnation of a node admits at most one extra quota, plus one whenever the key's
//!   fallback counter is evicted.
//! - Units of calendar and clock-aligned fixed windows are charged afterwards, at most once. Other
//!   units expire locally, because charging them late and all at once would deny customers who
//!   stayed within their limit.
//! - A correction that cannot be applied leaves a gap in the affected usage totals.
//!
//! # Time
//!
//! Every [`Now`] in this module combines the cluster's wall time with the node's own monotonic
//! time. Cluster time jumps when a node catches up, and a bucket would refill by that jump.

mod admission;
mod corrections;
mod counter;
mod counters;
mod deferred_writes;
mod epochs;
mod in_doubt;
mod links;
mod pending_events;
mod stats;

#[cfg(test)]
mod tests;

use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;

use crate::billing::payment::mark_drained_chains;
use crate::billing::totals::{Gap, Span, TotalsEvent};
use crate::charge::{Amend, Charge, ChargeOn, Effect};
use crate::decision::{Decision, Reading, Verdict};
use crate::kinds::{CounterStorage, Fill};
use crate::numbering::{LimitIdEpoch, LimitNumbering};
use crate::quota::Quota;
use crate::session::{CompletedRequest, RequestId};
use crate::time::{Nanos, Now, Timestamp, UtcTime};

use corrections::CorrectionQueue;
use counters::{CounterId, FallbackCounters};
use in_doubt::InDoubtRequests;
use pending_events::PendingEvents;

pub use admission::LocalAdmission;
pub use corrections::Correction;
pub use deferred_writes::DeferredBatch;
pub use in_doubt::InDoubtRequest;
pub use pending_events::TRUSTED_CLOCK_SKEW_MAX;
pub use stats::{LocalStats, UnchargedReason};

/// The estimated memory per remembered idempotency key.
const ID_BYTES: u64 = 64;

/// A node's fallback counters and deferred writes.
pub struct LocalFallback {
    counters: FallbackCounters,
    corrections: CorrectionQueue,
    /// Deferred units in the batch that is being flushed.
    units_in_flight: u128,
    in_doubt: InDoubtRequests,
    /// The idempotency keys of requests admitted locally, so that a retry is not counted again.
    ids: BTreeSet<RequestId>,
    ids_by_age: VecDeque<RequestId>,
    ids_max: usize,
    /// The sequence number of the latest local decision.
    serial: u64,
    pending_events: PendingEvents,
    /// The number of requests that have had a response, but whose outcome in the log is awaited.
    requests_in_flight: usize,
    /// How far the latest clock that dated an in-flight request is ahead of the node's monotonic
    /// time.
    in_flight_clock_offset: Nanos,
    is_flushing: bool,
    /// The numbering of the active policy.
    numbering: LimitNumbering,
    /// The epoch of the limit ids in all deferred writes. After a restart it may be ahead of
    /// `numbering`.
    epoch: LimitIdEpoch,
}

/// One charge of a request that is decided locally.
#[derive(Clone, Copy, Debug)]
pub struct LocalCharge {
    pub charge: Charge,
    /// The counter's reading in this node's table.
    pub replicated: Reading,
    /// Whether the limit allows the request without counting it.
    pub fails_open: bool,
    /// For a link of a split chain, the units that holds set aside in addition to `replicated`.
    /// `None` until holds are enabled, in which case one link pays the whole cost.
    pub held: Option<u64>,
}

/// How a local decision charges the fallback counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CountMode {
    /// Decides without charging.
    Peek,
    /// Charges as a check does. A denied request is charged only on limits that count denials.
    Check,
    /// Charges usage that has already happened, and never denies.
    Report,
}

/// The time of a local decision.
#[derive(Clone, Copy, Debug)]
pub struct LocalTime {
    /// The node's monotonic time, and its best estimate of the cluster's wall time.
    pub now: Now,
    /// Whether the node has applied no new entry since it started, so that its table and wall time
    /// may be far behind.
    pub is_stale: bool,
}

/// What happened in the log to a request that was admitted locally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The log charged the request, so the table now has its units.
    Charged,
    /// The log denied the request. Limits that the denial did not charge are charged afterwards.
    Denied(Option<RequestId>),
    /// The request must be charged afterwards. If it has an idempotency key, the log may have
    /// charged it already, and the key prevents a second charge.
    Deferred(Option<RequestId>),
    /// The request will not be charged. Its units stay in the fallback counters until they expire.
    Uncharged(UnchargedReason),
    /// Another limit denied the request after all, so its units are removed.
    Withdrawn,
}

impl LocalCharge {
    fn is_counted(&self) -> bool {
        !self.fails_open && LocalFallback::can_count(&self.charge.quota)
    }

    fn with_fresh_counter(&self, now: Now) -> Self {
        let fill = self.charge.quota.fill_narrow(0, now);
        Self {
            replicated: Reading { fill, ..self.replicated },
            held: self.held.and(Some(0)),
            ..*self
        }
    }
}

impl LocalFallback {
    /// Creates an empty state that uses about `bytes_max` of memory at most.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            counters: FallbackCounters::new(bytes_max / 2),
            corrections: CorrectionQueue::new(bytes_max / 8 * 3),
            units_in_flight: 0,
            in_doubt: InDoubtRequests::new(bytes_max / 8),
            ids: BTreeSet::new(),
            ids_by_age: VecDeque::new(),
            ids_max: (bytes_max / 8 / ID_BYTES) as usize,
            serial: 0,
            pending_events: PendingEvents::default(),
            requests_in_flight: 0,
            in_flight_clock_offset: Nanos::ZERO,
            is_flushing: false,
            numbering: LimitNumbering::default(),
            epoch: LimitIdEpoch::default(),
        }
    }

    /// Whether a fallback counter can enforce `quota`. It cannot for permits and levels, which are
    /// freed by requests that may go to other nodes.
    pub fn can_count(quota: &Quota) -> bool {
        matches!(quota.storage(), CounterStorage::Numbers | CounterStorage::Ring)
            && !matches!(quota, Quota::Level(_))
    }

    /// Decides a request, and replaces `readings` with one reading per charge. The caller must pass
    /// the admission to [`Self::reconcile`].
    pub fn decide(
        &mut self,
        local_charges: &[LocalCharge],
        count_mode: CountMode,
        time: LocalTime,
        readings: &mut Vec<Reading>,
    ) -> (Decision, LocalAdmission) {
        // A stale table may be days old. Treat its counters as fresh, so that nobody is wrongly
        // denied.
        let fresh = |local_charge: &LocalCharge| local_charge.with_fresh_counter(time.now);
        let local_charges: &mut [LocalCharge] = &mut if time.is_stale {
            local_charges.iter().map(fresh).collect()
        } else {
            local_charges.to_vec()
        };

        // A clear is never replicated afterwards, because it would also erase later attempts.
        for local_charge in &*local_charges {
            if count_mode == CountMode::Report && local_charge.charge.on == ChargeOn::Clear {
                self.reset(&[local_charge.charge]);
            }
        }

        readings.clear();
        for local_charge @ LocalCharge { charge, replicated, .. } in &*local_charges {
            let fill = if local_charge.is_counted() {
                self.counters.read(local_charge, time)
            } else {
                replicated.fill
            };
            let fits = local_charge.fails_open
                || count_mode == CountMode::Report
                || charge.fits(fill, replicated.cost);
            readings.push(Reading { fill, fits, ..*replicated });
        }
        links::choose_links(local_charges, readings);

        let passes = readings.iter().all(Reading::passes);
        let delays = local_charges
            .iter()
            .zip(&*readings)
            .filter(|(local_charge, _)| passes && !local_charge.fails_open);
        let delay = delays.map(|(_, reading)| reading.delay()).max().unwrap_or_default();

        self.serial += 1;
        let paid = self.charge_counters(
            local_charges,
            count_mode,
            passes.then_some(delay),
            time,
            readings,
        );
        self.counters.evict_to_fit(time.now);
        links::count_holds_as_used(local_charges, readings);
        if !passes && count_mode == CountMode::Check {
            record_denial(local_charges, readings);
        }

        let verdict = if passes { Verdict::Allow } else { Verdict::Deny };
        let decision = Decision::plain(
            verdict,
            links::binding_index(verdict, local_charges, readings),
            time.now,
        );
        let admission = LocalAdmission::new(
            paid,
            local_charges.iter().map(|local_charge| local_charge.charge),
            time.now,
            self.serial,
        );
        (Decision { delay, ..decision }, admission)
    }

    /// Decides a check of one enforced limit for a key that has no counter in the table, because the
    /// table is full. Its units will never be charged through the log.
    ///
    /// This is a shortcut for [`Self::decide`], [`Self::record_decision`] and [`Self::reconcile`] with
    /// [`UnchargedReason::NoCapacity`]. Returns `None` if no fallback counter can take the cost.
    pub fn decide_new_key(&mut self, charge: &Charge, time: LocalTime) -> Option<Reading> {
        debug_assert!(charge.on == ChargeOn::Allow && charge.effect == Effect::Enforce);
        let Charge { quota, cost, effect, on, .. } = *charge;
        if !Self::can_count(&quota) || cost == 0 {
            return None;
        }
        let fresh = quota.fill_narrow(0, time.now);
        if !quota.fits(fresh, cost) {
            return None;
        }

        let max_delay = on.max_delay();
        let replicated =
            Reading { quota, fill: fresh, cost, fits: true, is_drained: false, effect, max_delay };
        let local_charge =
            LocalCharge { charge: *charge, replicated, fails_open: false, held: None };
        let fill = self.counters.read(&local_charge, time);
        self.serial += 1;
        if !quota.fits(fill, cost) {
            self.record_decision(Verdict::Deny);
            return Some(Reading { fill, fits: false, ..replicated });
        }

        let before = to_numeric_fill(fill);
        let after = quota.charged(before, cost);
        let fill = self.counters.add(&local_charge, before, after, time, self.serial);
        self.counters.evict_to_fit(time.now);
        self.record_decision(Verdict::Allow);
        self.pending_events.stats.count_uncharged(UnchargedReason::NoCapacity, &[*charge]);
        Some(Reading { fill, ..replicated })
    }

    /// Charges the fallback counters, updates `readings`, and returns one charge per counter that
    /// took units. `delay` is `None` if the request is denied.
    fn charge_counters(
        &mut self,
        local_charges: &[LocalCharge],
        count_mode: CountMode,
        delay: Option<Nanos>,
        time: LocalTime,
        readings: &mut [Reading],
    ) -> Vec<Charge> {
        debug_assert_eq!(local_charges.len(), readings.len(), "each part has one reading");

        let mut paid = Vec::new();
        for (index, local_charge) in
            local_charges.iter().enumerate().filter(|(_, local_charge)| local_charge.is_counted())
        {
            // Charges on the same counter are summed, and applied at the first of them.
            let is_same = |other: &LocalCharge| {
                CounterId::for_charge(&other.charge) == CounterId::for_charge(&local_charge.charge)
            };
            if let Some(first) = local_charges[..index].iter().position(is_same) {
                readings[index].fill = readings[first].fill;
                continue;
            }

            let mut charge = Charge { cost: 0, ..local_charge.charge };
            let mut has_payer = false;
            let mut fits = true;
            for (other, reading) in local_charges.iter().zip(&*readings) {
                if !reading.is_on_standby() && is_same(other) {
                    charge.cost = charge.cost.saturating_add(other.charge.cost);
                    has_payer = true;
                    fits &= reading.fits;
                }
            }
            if !has_payer {
                continue;
            }

            let before = to_numeric_fill(readings[index].fill);
            let applied_delay = if fits { delay } else { None };
            let (after, cost) = apply_charge(&charge, before, count_mode, applied_delay);
            if after != before {
                readings[index].fill =
                    self.counters.add(local_charge, before, after, time, self.serial);
                if cost > 0 {
                    paid.push(Charge { cost, ..charge });
                }
            }
        }
        paid
    }

    pub fn record_decision(&mut self, verdict: Verdict) {
        match verdict {
            Verdict::Allow => self.pending_events.stats.allowed += 1,
            Verdict::Deny => self.pending_events.stats.denied += 1,
        }
    }

    pub fn has_admitted(&self, id: RequestId) -> bool {
        self.ids.contains(&id)
    }

    /// Remembers an idempotency key, and evicts the oldest one if there are too many.
    pub fn record_admitted(&mut self, id: RequestId) {
        if self.ids.insert(id) {
            self.ids_by_age.push_back(id);
        }
        if self.ids_by_age.len() > self.ids_max
            && let Some(oldest) = self.ids_by_age.pop_front()
        {
            self.ids.remove(&oldest);
        }
        debug_assert_eq!(self.ids.len(), self.ids_by_age.len(), "both hold the same ids");
    }

    /// Removes from the fallback counters the units that the log has charged, and queues those that
    /// it has yet to charge.
    pub fn reconcile(&mut self, mut admission: LocalAdmission, resolution: Resolution, now: Now) {
        let (mut deferred, id) = match resolution {
            Resolution::Uncharged(reason) => {
                return self.pending_events.record_lost(
                    reason,
                    &admission.all_charges(),
                    admission.span,
                );
            }
            Resolution::Denied(id) => (admission.split_off(|charge| !charge.counts_denials()), id),
            Resolution::Deferred(id) => (admission.split_off(|_| true), id),
            Resolution::Charged | Resolution::Withdrawn => (admission.split_off(|_| false), None),
        };

        // The units that are not deferred are now in the table, or were withdrawn.
        let LocalAdmission { charges, at, serial, .. } = admission;
        for charge in &charges {
            if let Some(counter) = self.counters.get_for_admission(charge, serial) {
                counter.undo_charge(charge, at, now);
                if resolution == Resolution::Withdrawn {
                    counter.cancel_delay(charge, at, now);
                }
            }
            if resolution != Resolution::Withdrawn {
                self.pending_events.stats.charged =
                    self.pending_events.stats.charged.saturating_add(charge.cost);
            }
        }

        // Only calendar and clock-aligned windows can be charged afterwards.
        let in_windows = deferred.split_off(|charge| charge.quota.window_at(at.into()).is_some());
        self.pending_events
            .stats
            .count_uncharged(UnchargedReason::UnalignedWindow, &deferred.charges);
        if !in_windows.is_empty() {
            self.enqueue_correction(Correction::Charge(in_windows, id));
        }
    }

    pub fn enqueue_correction(&mut self, correction: Correction) {
        self.corrections.push(correction, &mut self.pending_events);
    }

    /// Records that a request's outcome is awaited. Must be paired with [`Self::end_in_flight`].
    ///
    /// `responded` must have the latest calendar time that the response may have had.
    pub fn begin_in_flight(&mut self, charges: &[Charge], request_span: Span, responded: Now) {
        let offset = responded.calendar() - UtcTime::from_nanos(responded.time.as_nanos());
        if self.requests_in_flight == 0 || offset > self.in_flight_clock_offset {
            self.in_flight_clock_offset = offset;
        }
        self.requests_in_flight += 1;
        self.pending_events.record_deferred_span(charges, request_span);
    }

    /// Records that the outcome of an in-flight request has been handled.
    pub fn end_in_flight(&mut self) {
        debug_assert!(self.requests_in_flight > 0, "a wait must begin before it ends");
        self.requests_in_flight = self.requests_in_flight.saturating_sub(1);
    }

    /// Starts watching the log for an earlier attempt of a denied request.
    pub fn track_in_doubt(&mut self, request: InDoubtRequest) {
        self.in_doubt.push(request, &mut self.pending_events);
    }

    /// Queues corrections for the in-doubt requests that the log has completed, and forgets those
    /// that it never will. `is_healthy` means that the node is in contact, and the log is likely to
    /// accept proposals.
    pub fn resolve_in_doubt(
        &mut self,
        find_completed: impl Fn(RequestId) -> Option<CompletedRequest>,
        calendar_at: impl Fn(Timestamp) -> Option<UtcTime>,
        is_healthy: bool,
        now: Now,
    ) {
        let corrections = self.in_doubt.resolve(
            find_completed,
            calendar_at,
            is_healthy,
            now,
            &mut self.pending_events,
        );
        for correction in corrections {
            self.enqueue_correction(correction);
        }
    }

    /// Whether corrections are queued, or may still result from in-doubt requests.
    pub fn has_corrections(&self) -> bool {
        !self.corrections.is_empty() || !self.in_doubt.is_empty()
    }

    pub fn has_events(&self) -> bool {
        self.pending_events.has_events()
    }

    pub fn record_gap(&mut self, charges: &[Charge], gap: Gap) {
        self.pending_events.record_gap(charges, gap);
    }

    pub fn enqueue_event(&mut self, event: TotalsEvent<'_>) {
        self.pending_events.enqueue(event);
    }

    /// Discards the fallback counters of `charges` and their merged deferred charges, after an
    /// operator has set them or a report has cleared them.
    pub fn reset(&mut self, charges: &[Charge]) {
        for charge in charges {
            self.counters.remove(CounterId::for_charge(charge));
            self.corrections.discard_for_counter(charge, &mut self.pending_events);
        }
    }

    /// Reclaims fresh counters, with bounded work per call. Call it about once per second.
    pub fn sweep(&mut self, now: Now) {
        self.counters.sweep(now);
    }

    pub fn stats(&self) -> LocalStats {
        let counters = self.counters.count();
        let evicted = self.counters.evicted();
        let pending =
            u64::try_from(self.corrections.units() + self.units_in_flight).unwrap_or(u64::MAX);
        LocalStats { pending, counters, evicted, ..self.pending_events.stats }
    }
}

/// Marks the limits that a denied request has [drained](Reading::is_drained).
fn record_denial(local_charges: &[LocalCharge], readings: &mut [Reading]) {
    if !local_charges.iter().any(|local_charge| local_charge.charge.counts_denials()) {
        return;
    }

    // A limit that fails open has counted nothing, and will allow the request again.
    let charges: Vec<Charge> = local_charges
        .iter()
        .map(
            |local_charge| {
                if local_charge.fails_open { Charge::PLACEHOLDER } else { local_charge.charge }
            },
        )
        .collect();
    for (charge, reading) in charges.iter().zip(&mut *readings) {
        reading.record_denial(charge);
    }
    mark_drained_chains(&charges, readings);
}

/// Presents a sliding window as a level, so that the arithmetic on plain counts applies.
fn to_numeric_fill(fill: Fill) -> Fill {
    if let Fill::Sliding { used, .. } = fill { Fill::Level { used } } else { fill }
}

/// Returns the fill after `charge`, by the table's rules, and the units charged. `applied_delay` is
/// `Some` if the request passes and fits this counter.
fn apply_charge(
    charge: &Charge,
    fill: Fill,
    count_mode: CountMode,
    applied_delay: Option<Nanos>,
) -> (Fill, u64) {
    let Charge { quota, cost, on, .. } = *charge;
    match (count_mode, on, applied_delay) {
        (CountMode::Report, ..) => {
            (quota.amended(fill, Amend::AddCost, cost, Nanos::ZERO, Now::default()), cost)
        }
        (CountMode::Peek, ..) | (_, ChargeOn::Report, _) => (fill, 0),
        _ if cost == 0 => (fill, 0),
        _ if on.is_retroactive() => (quota.overrun(fill, cost), cost),
        (_, ChargeOn::Delay(_), Some(delay)) => (quota.charged_after(fill, cost, delay), cost),
        (_, _, Some(_)) => (quota.charged(fill, cost), cost),
        (_, ChargeOn::Always, None) => {
            (quota.saturated(fill, cost), cost.min(quota.remaining(fill)))
        }
        (_, _, None) => (fill, 0),
    }
}
