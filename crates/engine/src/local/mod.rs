//! Local answers: a node that gets no exact decision decides by itself. `docs/operating/outages.md`
//! explains this to users.
//!
//! The node counts what it admits in *private counters*, one for each key. Each request leaves an
//! [`LocalAdmission`] there. When its [`Resolution`] is known, a [`Correction`] makes the table agree
//! with the answer that was given.
//!
//! All of it is outside [`State`](crate::state::State), so no hash, snapshot or other node sees it.
//!
//! **The bound.** A request passes if the node's table, its private units and the cost fit
//! together. A private unit stays until it has come back by time, or until the node's table has it.
//! So the units that a node admits by itself obey the limit as the log's units do, and each run of
//! a node adds at most one further limit. It adds another whenever it has to drop that counter.
//!
//! **Time.** Every [`Now`] here has the cluster's wall time, but the node's own monotonic time.
//! Cluster time jumps when a node catches up, and a bucket would refill by that jump.
//!
//! See also [chains] and [totals].
//!
//! [chains]: crate::chain
//! [totals]: crate::billing::totals::Total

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
use crate::charge::{Amend, Charge, ChargeOn};
use crate::decision::{Decision, Reading, Verdict};
use crate::kinds::{CounterStorage, Fill};
use crate::numbering::{LimitIdEpoch, LimitNumbering};
use crate::quota::Quota;
use crate::session::{CompletedRequest, RequestId};
use crate::time::{Nanos, Now};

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

/// An estimate of the memory that one remembered request id takes.
const ID_BYTES: u64 = 64;

/// What one node has answered by itself.
pub struct LocalFallback {
    counters: FallbackCounters,
    corrections: CorrectionQueue,
    /// The units of the corrections that are on their way through the log.
    units_in_flight: u128,
    in_doubt: InDoubtRequests,
    /// The ids of admitted requests.
    ids: BTreeSet<RequestId>,
    /// The same ids, the oldest first.
    ids_by_age: VecDeque<RequestId>,
    ids_max: usize,
    /// How many admissions there were.
    serial: u64,
    pending_events: PendingEvents,
    /// How many answered requests wait for what the log makes of them.
    requests_in_flight: usize,
    is_flushing: bool,
    /// That of the policy in force.
    numbering: LimitNumbering,
    /// The [edition](crate::numbering) of all arrears. After a start, it
    /// may be ahead of the policy in force.
    epoch: LimitIdEpoch,
}

/// One limit's part in a local answer.
#[derive(Clone, Copy, Debug)]
pub struct LocalCharge {
    /// What the request charges.
    pub charge: Charge,
    /// The reading of that charge in this node's table.
    pub replicated: Reading,
    /// Whether the limit allows every request that gets no exact decision.
    pub fails_open: bool,
    /// For a link of a [split chain](crate::billing::payment), the units that are
    /// [held](crate::billing::holds) besides `known`. It is `None` until holds have begun, and then
    /// one link pays the whole cost.
    pub held: Option<u64>,
}

/// What a local answer counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CountMode {
    /// Nothing: the counters are only read.
    Peek,
    /// What a check charges.
    Check,
    /// What a report charges. It is never denied.
    Report,
}

/// When a local answer is given.
#[derive(Clone, Copy, Debug)]
pub struct LocalTime {
    /// The node's own monotonic time, and the cluster's wall time as far as the node knows it.
    pub now: Now,
    /// Whether the node has applied no new entry since it started. Its table and its wall time may
    /// be far behind.
    pub is_stale: bool,
}

/// What the log has made of a request that a node answered by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// This node's table has its units.
    Charged,
    /// The log denied it, and so charged only the limits that count denials. The units of its other
    /// limits are owed.
    Denied(Option<RequestId>),
    /// The log has not charged it. With an id: it may have, and the id will tell.
    Deferred(Option<RequestId>),
    /// Its units will not be charged.
    Uncharged(UnchargedReason),
    /// Another limit has denied it after all, so its units come back.
    Withdrawn,
}

impl LocalCharge {
    /// Whether a private counter counts it.
    fn is_counted(&self) -> bool {
        !self.fails_open && LocalFallback::can_count(&self.charge.quota)
    }

    /// The same part, as if the table had no units for it.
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
    /// Starts without answers. All that is remembered later takes about `bytes_max` at most.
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
            is_flushing: false,
            numbering: LimitNumbering::default(),
            epoch: LimitIdEpoch::default(),
        }
    }

    /// Whether a private counter can count for this quota. Permits and levels are freed by requests
    /// that may go to other nodes.
    pub fn can_count(quota: &Quota) -> bool {
        matches!(quota.storage(), CounterStorage::Numbers | CounterStorage::Ring)
            && !matches!(quota, Quota::Level(_))
    }

    /// Decides by the table's readings and the private counters together. `readings` becomes one
    /// reading for each part. The caller must [settle](LocalFallback::reconcile) the admission.
    pub fn decide(
        &mut self,
        local_charges: &[LocalCharge],
        count_mode: CountMode,
        time: LocalTime,
        readings: &mut Vec<Reading>,
    ) -> (Decision, LocalAdmission) {
        // The table of a node that has just started may be days old.
        let fresh = |local_charge: &LocalCharge| local_charge.with_fresh_counter(time.now);
        let local_charges: &mut [LocalCharge] = &mut if time.is_stale {
            local_charges.iter().map(fresh).collect()
        } else {
            local_charges.to_vec()
        };

        // The log never gets a clear afterwards. It would also erase the attempts that came later.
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

    /// Adds a decided request to the private counters, and brings `readings` up to date. `delay` is
    /// `None` if the request is denied. Returns a charge for each counter that took units.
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
            // The first part on a counter charges it for all parts that share it.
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

    /// Counts an answer to a check in the stats.
    pub fn record_decision(&mut self, verdict: Verdict) {
        match verdict {
            Verdict::Allow => self.pending_events.stats.allowed += 1,
            Verdict::Deny => self.pending_events.stats.denied += 1,
        }
    }

    /// Whether this node has admitted the request with this id by itself.
    pub fn has_admitted(&self, id: RequestId) -> bool {
        self.ids.contains(&id)
    }

    /// Remembers that this node has admitted a request, and forgets the oldest id if there are too
    /// many.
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

    /// Acts on what the log has made of a request.
    pub fn reconcile(&mut self, mut admission: LocalAdmission, resolution: Resolution, now: Now) {
        let (mut deferred, id) = match resolution {
            Resolution::Uncharged(reason) => {
                return self.pending_events.record_lost(
                    reason,
                    &admission.all_charges(),
                    admission.span(),
                );
            }
            Resolution::Denied(id) => (admission.split_off(|charge| !charge.counts_denials()), id),
            Resolution::Deferred(id) => (admission.split_off(|_| true), id),
            Resolution::Charged | Resolution::Withdrawn => (admission.split_off(|_| false), None),
        };

        // What is not owed leaves the private counters: the table has it, or it was withdrawn.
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

        // Only windows by the calendar or the clock can be charged afterwards.
        let in_windows = deferred.split_off(|charge| charge.quota.window_at(at.into()).is_some());
        self.pending_events
            .stats
            .count_uncharged(UnchargedReason::UnalignedWindow, &deferred.charges);
        if !in_windows.is_empty() {
            self.enqueue_correction(Correction::Charge(in_windows, id));
        }
    }

    /// Queues a correction for the log.
    pub fn enqueue_correction(&mut self, correction: Correction) {
        self.corrections.push(correction, &mut self.pending_events);
    }

    /// Notes that a request with these charges was answered while it is on its way through the log.
    pub fn begin_in_flight(&mut self, charges: &[Charge], request_span: Span) {
        self.requests_in_flight += 1;
        self.pending_events.record_deferred_span(charges, request_span);
    }

    /// Notes that the node has acted on what the log has made of a request for which
    /// [`LocalFallback::begin_in_flight`] was called.
    pub fn end_in_flight(&mut self) {
        debug_assert!(self.requests_in_flight > 0, "a wait must begin before it ends");
        self.requests_in_flight = self.requests_in_flight.saturating_sub(1);
    }

    /// Watches for an earlier try of a request.
    pub fn track_in_doubt(&mut self, request: InDoubtRequest) {
        self.in_doubt.push(request, &mut self.pending_events);
    }

    /// Queues corrections for the in-doubt requests that are done, and forgets those that never
    /// will be.
    pub fn resolve_in_doubt(
        &mut self,
        find_completed: impl Fn(RequestId) -> Option<CompletedRequest>,
        is_healthy: bool,
        now: Now,
    ) {
        let corrections =
            self.in_doubt.resolve(find_completed, is_healthy, now, &mut self.pending_events);
        for correction in corrections {
            self.enqueue_correction(correction);
        }
    }

    /// Whether some corrections wait, or may come.
    pub fn has_corrections(&self) -> bool {
        !self.corrections.is_empty() || !self.in_doubt.is_empty()
    }

    /// Whether some notes about totals wait.
    pub fn has_events(&self) -> bool {
        self.pending_events.has_events()
    }

    /// Queues a gap for the totals of these charges.
    pub fn record_gap(&mut self, charges: &[Charge], gap: Gap) {
        self.pending_events.record_gap(charges, gap);
    }

    /// Queues a note for the log.
    pub fn enqueue_event(&mut self, event: TotalsEvent<'_>) {
        self.pending_events.enqueue(event);
    }

    /// Forgets the units of counters that an operator has set, or a report has cleared.
    pub fn reset(&mut self, charges: &[Charge]) {
        for charge in charges {
            self.counters.remove(CounterId::for_charge(charge));
            self.corrections.discard_for_counter(charge, &mut self.pending_events);
        }
    }

    /// Frees some counters in which nothing counts any more. Call it about once a second.
    pub fn sweep(&mut self, now: Now) {
        self.counters.sweep(now);
    }

    /// The stats of all local answers since the node started.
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

    // A waived limit has counted nothing, and will allow the request again.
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

/// A fill with which the arithmetic of numbers can count. A sliding window keeps only its sum.
fn to_numeric_fill(fill: Fill) -> Fill {
    if let Fill::Sliding { used, .. } = fill { Fill::Level { used } } else { fill }
}

/// A fill after a request, as the table would have it, and the units that the request took. `turn`
/// is the request's delay if it passes and fits this counter.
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
