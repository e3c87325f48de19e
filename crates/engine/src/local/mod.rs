//! Local answers: a node that gets no exact decision decides by itself. `docs/operating/outages.md`
//! explains this to users.
//!
//! The node counts what it admits in *private counters*, one for each key. Each request leaves an
//! [`Admission`] there. When its [`Resolution`] is known, a [`Correction`] makes the table agree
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
mod arrears;
mod corrections;
mod counter;
mod counters;
mod editions;
mod in_doubt;
mod links;
mod stats;
mod unreported;

#[cfg(test)]
mod tests;

use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;

use crate::billing::payment::note_drained_chains;
use crate::billing::totals::{Gap, Note, Span};
use crate::charge::{Amend, Charge, ChargeOn};
use crate::decision::{Decision, Reading, Verdict};
use crate::kinds::{CounterStorage, Fill};
use crate::numbering::{Edition, Numbering};
use crate::quota::Quota;
use crate::session::{Done, RequestId};
use crate::time::{Nanos, Now};

use corrections::Corrections;
use counters::{CounterId, Counters};
use in_doubt::InDoubtRequests;
use unreported::Unreported;

pub use admission::Admission;
pub use arrears::Instalment;
pub use corrections::Correction;
pub use in_doubt::InDoubtRequest;
pub use stats::{LocalStats, Uncharged};
pub use unreported::TRUSTED_LEAD_MAX;

/// An estimate of the memory that one remembered request id takes.
const ID_BYTES: u64 = 64;

/// What one node has answered by itself.
pub struct Local {
    counters: Counters,
    corrections: Corrections,
    /// The units of the corrections that are on their way through the log.
    units_sent: u128,
    in_doubt: InDoubtRequests,
    /// The ids of admitted requests.
    ids: BTreeSet<RequestId>,
    /// The same ids, the oldest first.
    ids_by_age: VecDeque<RequestId>,
    ids_max: usize,
    /// How many admissions there were.
    serial: u64,
    unreported: Unreported,
    /// How many answered requests wait for what the log makes of them.
    awaited: usize,
    is_paying: bool,
    /// That of the policy in force.
    numbering: Numbering,
    /// The [edition](crate::numbering) of all arrears. After a start, it
    /// may be ahead of the policy in force.
    edition: Edition,
}

/// One limit's part in a local answer.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    /// What the request charges.
    pub charge: Charge,
    /// The reading of that charge in this node's table.
    pub known: Reading,
    /// Whether the limit allows every request that gets no exact decision.
    pub is_waived: bool,
    /// For a link of a [split chain](crate::billing::payment), the units that are
    /// [held](crate::billing::holds) besides `known`. It is `None` until holds have begun, and then
    /// one link pays the whole cost.
    pub held: Option<u64>,
}

/// What a local answer counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counting {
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
    pub is_early: bool,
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
    Owed(Option<RequestId>),
    /// Its units will not be charged.
    Uncharged(Uncharged),
    /// Another limit has denied it after all, so its units come back.
    Withdrawn,
}

impl Part {
    /// Whether a private counter counts it.
    fn is_counted(&self) -> bool {
        !self.is_waived && Local::can_count(&self.charge.quota)
    }

    /// The same part, as if the table had no units for it.
    fn with_fresh_counter(&self, now: Now) -> Self {
        let fill = self.charge.quota.fill_narrow(0, now);
        Self { known: Reading { fill, ..self.known }, held: self.held.and(Some(0)), ..*self }
    }
}

impl Local {
    /// Starts without answers. All that is remembered later takes about `bytes_max` at most.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            counters: Counters::new(bytes_max / 2),
            corrections: Corrections::new(bytes_max / 8 * 3),
            units_sent: 0,
            in_doubt: InDoubtRequests::new(bytes_max / 8),
            ids: BTreeSet::new(),
            ids_by_age: VecDeque::new(),
            ids_max: (bytes_max / 8 / ID_BYTES) as usize,
            serial: 0,
            unreported: Unreported::default(),
            awaited: 0,
            is_paying: false,
            numbering: Numbering::default(),
            edition: Edition::default(),
        }
    }

    /// Whether a private counter can count for this quota. Permits and levels are freed by requests
    /// that may go to other nodes.
    pub fn can_count(quota: &Quota) -> bool {
        matches!(quota.storage(), CounterStorage::Numbers | CounterStorage::Ring)
            && !matches!(quota, Quota::Level(_))
    }

    /// Decides by the table's readings and the private counters together. `readings` becomes one
    /// reading for each part. The caller must [settle](Local::settle) the admission.
    pub fn decide(
        &mut self,
        parts: &[Part],
        counting: Counting,
        time: LocalTime,
        readings: &mut Vec<Reading>,
    ) -> (Decision, Admission) {
        // The table of a node that has just started may be days old.
        let fresh = |part: &Part| part.with_fresh_counter(time.now);
        let parts: &mut [Part] =
            &mut if time.is_early { parts.iter().map(fresh).collect() } else { parts.to_vec() };

        // The log never gets a clear afterwards. It would also erase the attempts that came later.
        for part in &*parts {
            if counting == Counting::Report && part.charge.on == ChargeOn::Clear {
                self.reset(&[part.charge]);
            }
        }

        readings.clear();
        for part @ Part { charge, known, .. } in &*parts {
            let fill = if part.is_counted() { self.counters.read(part, time) } else { known.fill };
            let fits =
                part.is_waived || counting == Counting::Report || charge.fits(fill, known.cost);
            readings.push(Reading { fill, fits, ..*known });
        }
        links::choose(parts, readings);

        let passes = readings.iter().all(Reading::passes);
        let turns = parts.iter().zip(&*readings).filter(|(part, _)| passes && !part.is_waived);
        let delay = turns.map(|(_, reading)| reading.turn()).max().unwrap_or_default();

        self.serial += 1;
        let paid = self.charge_counters(parts, counting, passes.then_some(delay), time, readings);
        self.counters.free_capacity(time.now);
        links::show_holds(parts, readings);
        if !passes && counting == Counting::Check {
            note_denial(parts, readings);
        }

        let verdict = if passes { Verdict::Allow } else { Verdict::Deny };
        let decision = Decision::plain(verdict, links::binding(verdict, parts, readings), time.now);
        let admission =
            Admission::new(paid, parts.iter().map(|part| part.charge), time.now, self.serial);
        (Decision { delay, ..decision }, admission)
    }

    /// Adds a decided request to the private counters, and brings `readings` up to date. `delay` is
    /// `None` if the request is denied. Returns a charge for each counter that took units.
    fn charge_counters(
        &mut self,
        parts: &[Part],
        counting: Counting,
        delay: Option<Nanos>,
        time: LocalTime,
        readings: &mut [Reading],
    ) -> Vec<Charge> {
        debug_assert_eq!(parts.len(), readings.len(), "each part has one reading");

        let mut paid = Vec::new();
        for (index, part) in parts.iter().enumerate().filter(|(_, part)| part.is_counted()) {
            // The first part on a counter charges it for all parts that share it.
            let is_same =
                |other: &Part| CounterId::of(&other.charge) == CounterId::of(&part.charge);
            if let Some(first) = parts[..index].iter().position(is_same) {
                readings[index].fill = readings[first].fill;
                continue;
            }

            let mut charge = Charge { cost: 0, ..part.charge };
            let mut has_payer = false;
            let mut fits = true;
            for (other, reading) in parts.iter().zip(&*readings) {
                if !reading.is_on_standby() && is_same(other) {
                    charge.cost = charge.cost.saturating_add(other.charge.cost);
                    has_payer = true;
                    fits &= reading.fits;
                }
            }
            if !has_payer {
                continue;
            }

            let before = as_numbers(readings[index].fill);
            let turn = if fits { delay } else { None };
            let (after, cost) = charged(&charge, before, counting, turn);
            if after != before {
                readings[index].fill = self.counters.add(part, before, after, time, self.serial);
                if cost > 0 {
                    paid.push(Charge { cost, ..charge });
                }
            }
        }
        paid
    }

    /// Counts an answer to a check in the stats.
    pub fn count_answer(&mut self, verdict: Verdict) {
        match verdict {
            Verdict::Allow => self.unreported.stats.allowed += 1,
            Verdict::Deny => self.unreported.stats.denied += 1,
        }
    }

    /// Whether this node has admitted the request with this id by itself.
    pub fn has_admitted(&self, id: RequestId) -> bool {
        self.ids.contains(&id)
    }

    /// Remembers that this node has admitted a request, and forgets the oldest id if there are too
    /// many.
    pub fn note_admitted(&mut self, id: RequestId) {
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
    pub fn settle(&mut self, mut admission: Admission, resolution: Resolution, now: Now) {
        let (mut owed, id) = match resolution {
            Resolution::Uncharged(reason) => {
                return self.unreported.count_lost(
                    reason,
                    &admission.all_charges(),
                    admission.span(),
                );
            }
            Resolution::Denied(id) => (admission.split_off(|charge| !charge.counts_denials()), id),
            Resolution::Owed(id) => (admission.split_off(|_| true), id),
            Resolution::Charged | Resolution::Withdrawn => (admission.split_off(|_| false), None),
        };

        // What is not owed leaves the private counters: the table has it, or it was withdrawn.
        let Admission { charges, at, serial, .. } = admission;
        for charge in &charges {
            if let Some(counter) = self.counters.of_admission(charge, serial) {
                counter.take_back(charge, at, now);
                if resolution == Resolution::Withdrawn {
                    counter.free_turn(charge, at, now);
                }
            }
            if resolution != Resolution::Withdrawn {
                self.unreported.stats.charged =
                    self.unreported.stats.charged.saturating_add(charge.cost);
            }
        }

        // Only windows by the calendar or the clock can be charged afterwards.
        let in_windows = owed.split_off(|charge| charge.quota.window_at(at.into()).is_some());
        self.unreported.stats.count_uncharged(Uncharged::Kind, &owed.charges);
        if !in_windows.is_empty() {
            self.correct(Correction::Charge(in_windows, id));
        }
    }

    /// Queues a correction for the log.
    pub fn correct(&mut self, correction: Correction) {
        self.corrections.push(correction, &mut self.unreported);
    }

    /// Notes that a request with these charges was answered while it is on its way through the log.
    pub fn begin_wait(&mut self, charges: &[Charge], asked: Span) {
        self.awaited += 1;
        self.unreported.note_arrears(charges, asked);
    }

    /// Notes that the node has acted on what the log has made of a request for which
    /// [`Local::begin_wait`] was called.
    pub fn end_wait(&mut self) {
        debug_assert!(self.awaited > 0, "a wait must begin before it ends");
        self.awaited = self.awaited.saturating_sub(1);
    }

    /// Watches for an earlier try of a request.
    pub fn watch_in_doubt(&mut self, request: InDoubtRequest) {
        self.in_doubt.push(request, &mut self.unreported);
    }

    /// Queues corrections for the in-doubt requests that are done, and forgets those that never
    /// will be.
    pub fn resolve_in_doubt(
        &mut self,
        done: impl Fn(RequestId) -> Option<Done>,
        is_well: bool,
        now: Now,
    ) {
        let corrections = self.in_doubt.resolve(done, is_well, now, &mut self.unreported);
        for correction in corrections {
            self.correct(correction);
        }
    }

    /// Whether some corrections wait, or may come.
    pub fn has_corrections(&self) -> bool {
        !self.corrections.is_empty() || !self.in_doubt.is_empty()
    }

    /// Whether some notes about totals wait.
    pub fn has_notes(&self) -> bool {
        self.unreported.has_notes()
    }

    /// Queues a gap for the totals of these charges.
    pub fn note_gap(&mut self, charges: &[Charge], gap: Gap) {
        self.unreported.note_gap(charges, gap);
    }

    /// Queues a note for the log.
    pub fn owe(&mut self, note: Note<'_>) {
        self.unreported.owe(note);
    }

    /// Forgets the units of counters that an operator has set, or a report has cleared.
    pub fn reset(&mut self, charges: &[Charge]) {
        for charge in charges {
            self.counters.remove(CounterId::of(charge));
            self.corrections.forgive(charge, &mut self.unreported);
        }
    }

    /// Frees some counters in which nothing counts any more. Call it about once a second.
    pub fn sweep(&mut self, now: Now) {
        self.counters.sweep(now);
    }

    /// The stats of all local answers since the node started.
    pub fn stats(&self) -> LocalStats {
        let counters = self.counters.count();
        let dropped = self.counters.dropped();
        let open = u64::try_from(self.corrections.units() + self.units_sent).unwrap_or(u64::MAX);
        LocalStats { open, counters, dropped, ..self.unreported.stats }
    }
}

/// Marks the limits that a denied request has [drained](Reading::is_drained).
fn note_denial(parts: &[Part], readings: &mut [Reading]) {
    if !parts.iter().any(|part| part.charge.counts_denials()) {
        return;
    }

    // A waived limit has counted nothing, and will allow the request again.
    let charges: Vec<Charge> =
        parts.iter().map(|part| if part.is_waived { Charge::BLANK } else { part.charge }).collect();
    for (charge, reading) in charges.iter().zip(&mut *readings) {
        reading.note_denial(charge);
    }
    note_drained_chains(&charges, readings);
}

/// A fill with which the arithmetic of numbers can count. A sliding window keeps only its sum.
fn as_numbers(fill: Fill) -> Fill {
    if let Fill::Sliding { used, .. } = fill { Fill::Level { used } } else { fill }
}

/// A fill after a request, as the table would have it, and the units that the request took. `turn`
/// is the request's delay if it passes and fits this counter.
fn charged(charge: &Charge, fill: Fill, counting: Counting, turn: Option<Nanos>) -> (Fill, u64) {
    let Charge { quota, cost, on, .. } = *charge;
    match (counting, on, turn) {
        (Counting::Report, ..) => {
            (quota.amended(fill, Amend::AddCost, cost, Nanos::ZERO, Now::default()), cost)
        }
        (Counting::Peek, ..) | (_, ChargeOn::Report, _) => (fill, 0),
        _ if cost == 0 => (fill, 0),
        _ if on.is_past_use() => (quota.overrun(fill, cost), cost),
        (_, ChargeOn::Turn(_), Some(delay)) => (quota.charged_after(fill, cost, delay), cost),
        (_, _, Some(_)) => (quota.charged(fill, cost), cost),
        (_, ChargeOn::Always, None) => {
            (quota.saturated(fill, cost), cost.min(quota.remaining(fill)))
        }
        (_, _, None) => (fill, 0),
    }
}
