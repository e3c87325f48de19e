//! Local answers: a node that gets no exact decision decides by itself. `docs/operating/outages.md`
//! explains this to users.
//!
//! | word | meaning |
//! | --- | --- |
//! | private counter | the units of one key that this node has admitted by itself |
//! | admission | what one request has added to private counters |
//! | fate | what the log has made of that request |
//! | correction | a command that makes the table agree with an answer that was given |
//!
//! All of it is outside [`State`](crate::state::State), so no hash, snapshot or other node sees it.
//!
//! **The bound.** A request passes if the node's table, its private units and the cost fit together.
//! A private unit stays until it has come back by time, or until the node's table has it. So the units
//! that a node admits by itself obey the limit as the log's units do, and each run of a node adds at
//! most one further limit. It adds another whenever it has to drop that counter.
//!
//! **Time.** Every [`Now`] here has the cluster's wall time, but the node's own monotonic time. Cluster
//! time jumps when a node catches up, and a bucket would refill by that jump.

mod corrections;
mod counter;
mod counters;
mod doubts;
mod figures;

#[cfg(test)]
mod tests;

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

use crate::chain;
use crate::charge::{Amend, Charge, ChargeOn, LimitId};
use crate::command::Outcome;
use crate::decision::{Decision, Reading, Verdict, binding};
use crate::group::Undecided;
use crate::key::Key;
use crate::kinds::{CounterStorage, Fill};
use crate::quota::Quota;
use crate::session::{Done, RequestId};
use crate::time::{Nanos, Now, Timestamp};
use crate::totals::{NOTES_BYTES_MAX, Note, seconds_of};

use corrections::Corrections;
use counters::{CounterId, Counters};
use doubts::Doubts;
use figures::Books;

pub use corrections::Correction;
pub use doubts::Doubt;
pub use figures::{LocalFigures, Uncharged};

/// About what one remembered request id takes.
const ID_BYTES: u64 = 64;

/// The most names that wait for the log.
const NAMES_MAX: usize = 16_384;

/// What one node has answered by itself.
pub struct Local {
    counters: Counters,
    corrections: Corrections,
    /// The units of the corrections that are on their way through the log.
    units_sent: u128,
    doubts: Doubts,
    /// The ids of admitted requests, as a set and with the oldest first.
    ids: (BTreeSet<RequestId>, VecDeque<RequestId>),
    ids_max: usize,
    /// How many admissions there were.
    serial: u64,
    books: Books,
    /// The names of customers whose totals have none, with the parts that they show.
    names: BTreeMap<Key, (u16, Vec<u8>)>,
}

/// One limit's part in a local answer.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    /// What the request charges.
    pub charge: Charge,
    /// What this node's table says of that.
    pub known: Reading,
    /// Whether the limit allows every request that gets no exact decision.
    pub is_waived: bool,
}

/// What a local answer counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counting {
    /// Nothing.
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
    /// Whether the node has applied no new entry since it started. Its table and its wall time may be
    /// far behind.
    pub is_early: bool,
}

/// What one request has added to private counters.
#[derive(Clone, Debug)]
pub struct Admission {
    /// One for each counter. Its cost is what was added.
    charges: Vec<Charge>,
    at: Now,
    /// Counters that were made after this admission have none of its units.
    serial: u64,
}

/// What the log has made of a request that a node answered by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// This node's table has its units.
    Charged,
    /// The log denied it, and so charged only the limits that count denials. The others are owed.
    Denied(Option<RequestId>),
    /// The log has not charged it. With an id: it may have, and the id will tell.
    Owed(Option<RequestId>),
    /// Its units will not be charged.
    Uncharged(Uncharged),
    /// Another limit has denied it after all, so its units come back.
    Withdrawn,
}

impl Local {
    /// Nothing was answered yet. All that is remembered takes about `bytes_max` at most.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            counters: Counters::new(bytes_max / 2),
            corrections: Corrections::new(bytes_max / 8 * 3),
            units_sent: 0,
            doubts: Doubts::default(),
            ids: Default::default(),
            ids_max: (bytes_max / 8 / ID_BYTES) as usize,
            serial: 0,
            books: Books::default(),
            names: BTreeMap::new(),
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
        let is_counted = |part: &Part| !part.is_waived && Self::can_count(&part.charge.quota);
        // The table of a node that has just started may be days old.
        let fresh = |part: &Part| {
            let fill = part.charge.quota.fill_narrow(0, time.now);
            Part { known: Reading { fill, ..part.known }, ..*part }
        };
        let early: Option<Vec<Part>> = time.is_early.then(|| parts.iter().map(fresh).collect());
        let parts = early.as_deref().unwrap_or(parts);
        let clears = |charge: &Charge| counting == Counting::Report && charge.on == ChargeOn::Clear;
        // The log never gets this afterwards. It would also erase the attempts that came later.
        parts
            .iter()
            .map(|part| part.charge)
            .filter(clears)
            .for_each(|charge| self.reset(&[charge]));
        readings.clear();
        for part @ Part { charge, known, .. } in parts {
            let fill = if is_counted(part) { self.counters.read(part, time) } else { known.fill };
            let fits = part.is_waived || counting == Counting::Report;
            readings.push(Reading { fill, fits: fits || charge.fits(fill, known.cost), ..*known });
        }
        choose_links(parts, readings);
        let passes = readings.iter().all(Reading::passes);
        let turns = parts.iter().zip(&*readings).filter(|(part, _)| passes && !part.is_waived);
        let delay = turns.map(|(_, reading)| reading.turn()).max().unwrap_or_default();
        self.serial += 1;
        let mut admission = Admission { charges: Vec::new(), at: time.now, serial: self.serial };
        for (index, part) in parts.iter().enumerate().filter(|(_, part)| is_counted(part)) {
            let is_same =
                |other: &Part| CounterId::of(&other.charge) == CounterId::of(&part.charge);
            if let Some(first) = parts[..index].iter().position(is_same) {
                readings[index].fill = readings[first].fill;
                continue;
            }
            let paying = parts.iter().zip(&*readings).filter(|(_, read)| !read.is_on_standby());
            let paying = paying.filter(|(other, _)| is_same(other));
            let Some(fits) = paying.clone().map(|(_, read)| read.fits).min() else { continue };
            let costs = paying.map(|(other, _)| other.charge.cost);
            let charge = Charge { cost: costs.fold(0, u64::saturating_add), ..part.charge };
            let before = as_numbers(readings[index].fill);
            let turn = Some(delay).filter(|_| passes && fits);
            let (after, cost) = charged(&charge, before, counting, turn);
            if after != before {
                readings[index].fill = self.counters.add(part, [before, after], time, self.serial);
                admission.charges.extend((cost > 0).then_some(Charge { cost, ..charge }.apart()));
            }
        }
        self.counters.make_room(time.now);
        let verdict = if passes { Verdict::Allow } else { Verdict::Deny };
        let decision = Decision::plain(verdict, binding(verdict, readings), time.now);
        (Decision { delay, ..decision }, admission)
    }

    /// Counts an answer to a check in the figures.
    pub fn count_answer(&mut self, verdict: Verdict) {
        match verdict {
            Verdict::Allow => self.books.figures.allowed += 1,
            Verdict::Deny => self.books.figures.denied += 1,
        }
    }

    /// Whether this node has admitted the request with this id by itself.
    pub fn has_admitted(&self, id: RequestId) -> bool {
        self.ids.0.contains(&id)
    }

    /// Remembers that, and forgets the oldest id if there are too many.
    pub fn note_admitted(&mut self, id: RequestId) {
        let (set, order) = &mut self.ids;
        order.extend(set.insert(id).then_some(id));
        if order.len() > self.ids_max
            && let Some(oldest) = order.pop_front()
        {
            set.remove(&oldest);
        }
    }

    /// Acts on what the log has made of a request.
    pub fn settle(&mut self, admission: Admission, fate: Fate, now: Now) {
        let Admission { charges, at, serial } = admission;
        let mut owed = Vec::new();
        for charge in charges {
            match fate {
                Fate::Denied(_) if !charge.counts_denials() => owed.push(charge),
                Fate::Owed(_) => owed.push(charge),
                Fate::Charged | Fate::Denied(_) => {
                    self.books.figures.charged =
                        self.books.figures.charged.saturating_add(charge.cost);
                    self.counters.take_back(&charge, at, serial, now);
                }
                Fate::Withdrawn => self.counters.take_back(&charge, at, serial, now),
                Fate::Uncharged(reason) => self.books.count_lost(reason, &[charge], at),
            }
        }
        let (windows, others): (Vec<_>, Vec<_>) =
            owed.into_iter().partition(|charge| charge.quota.window_at(at.into()).is_some());
        self.books.figures.count_uncharged(Uncharged::Kind, &others);
        if !windows.is_empty() {
            let id = if let Fate::Owed(id) | Fate::Denied(id) = fate { id } else { None };
            self.correct(Correction::Charge(Admission { charges: windows, at, serial }, id));
        }
    }

    /// Queues a correction for the log.
    pub fn correct(&mut self, correction: Correction) {
        self.corrections.push(correction, &mut self.books);
    }

    /// Takes corrections with about `most` commands and charges, to send them to the log. The caller
    /// returns each with [`Local::note_outcome`]. Charges stay unless `may_charge`.
    pub fn take_corrections(&mut self, most: usize, may_charge: bool) -> Vec<Correction> {
        let taken = self.corrections.take(most, may_charge);
        self.units_sent += taken.iter().map(Correction::owed_units).sum::<u128>();
        taken
    }

    /// Watches for an earlier try of a request.
    pub fn doubt(&mut self, doubt: Doubt) {
        self.books.figures.unrefunded =
            self.books.figures.unrefunded.saturating_add(self.doubts.push(doubt));
    }

    /// Turns doubts into corrections if their requests are done, and ends those that never will be.
    pub fn resolve_doubts(
        &mut self,
        done: impl Fn(RequestId) -> Option<Done>,
        is_well: bool,
        now: Timestamp,
    ) {
        let corrections = self.doubts.resolve(done, is_well, now);
        corrections.into_iter().for_each(|correction| self.correct(correction));
    }

    /// Whether some corrections wait, or may come.
    pub fn has_corrections(&self) -> bool {
        !self.corrections.is_empty() || !self.doubts.is_empty()
    }

    /// Whether some notes about totals wait.
    pub fn has_notes(&self) -> bool {
        !self.books.gaps.is_empty() || !self.names.is_empty()
    }

    /// Notes that a request with these charges has passed without being counted.
    pub fn note_passed(&mut self, charges: &[Charge], now: Now) {
        self.books.note_gap(charges, seconds_of(now.calendar()));
    }

    /// Queues a name or a gap for the log. If there are too many names, its customer's next request
    /// brings it.
    pub fn owe(&mut self, note: Note<'_>) {
        match note {
            Note::Name { key, shown, name } if self.names.len() < NAMES_MAX => {
                self.names.insert(key, (shown, name.into()));
            }
            Note::Gap(limit, gap) => self.books.join_gap(limit, gap),
            Note::Name { .. } | Note::Erase(_) => {}
        }
    }

    /// Takes some encoded notes, to send them after the corrections that were taken last. The caller
    /// returns them with [`Local::owe`] unless the log has performed them.
    pub fn take_notes(&mut self, is_kept: impl Fn(LimitId) -> bool) -> Vec<u8> {
        let mut notes = Vec::new();
        for (limit, gap) in core::mem::take(&mut self.books.gaps) {
            is_kept(limit).then(|| Note::Gap(limit, gap).encode(&mut notes));
        }
        // A name needs the total that its charge makes.
        while self.corrections.is_empty()
            && notes.len() < NOTES_BYTES_MAX
            && let Some((key, (shown, name))) = self.names.pop_first()
        {
            Note::Name { key, shown, name: &name }.encode(&mut notes);
        }
        notes
    }

    /// Notes what came of a correction. `now` has the wall time of its log entry. It is sent again only
    /// if that cannot perform it twice.
    pub fn note_outcome(
        &mut self,
        correction: Correction,
        outcome: Result<Outcome, Undecided>,
        now: Now,
    ) {
        self.units_sent = self.units_sent.saturating_sub(correction.owed_units());
        let reason = match outcome {
            Err(Undecided::Unknown) if !correction.may_repeat() => Uncharged::UnknownOutcome,
            Err(_) | Ok(Outcome::Waiting(_)) => return self.correct(correction),
            Ok(Outcome::BadId(_)) => Uncharged::UnknownOutcome,
            Ok(Outcome::Refused(refusal)) => Uncharged::of_refusal(refusal),
            Ok(_) => {
                let Some(mut admission) = correction.into_admission() else { return };
                let at = admission.at;
                let has_ended = |charge: &mut Charge| {
                    charge.quota.window_at(at.into()) != charge.quota.window_at(now.into())
                };
                let ended: Vec<Charge> = admission.charges.extract_if(.., has_ended).collect();
                self.books.figures.count_uncharged(Uncharged::WindowEnded, &ended);
                return self.settle(admission, Fate::Charged, now);
            }
        };
        correction.give_up(reason, &mut self.books);
    }

    /// Forgets the units of counters that an operator has set, or a report has cleared.
    pub fn reset(&mut self, charges: &[Charge]) {
        for id in charges.iter().map(CounterId::of) {
            self.counters.remove(id);
            self.corrections.forgive(id, &mut self.books);
        }
    }

    /// Frees some counters in which nothing counts any more. Call it about once a second.
    pub fn sweep(&mut self, now: Now) {
        self.counters.sweep(now);
    }

    /// What it has counted.
    pub fn figures(&self) -> LocalFigures {
        let (counters, dropped) = self.counters.size();
        let open = u64::try_from(self.corrections.units() + self.units_sent).unwrap_or(u64::MAX);
        LocalFigures { open, counters, dropped, ..self.books.figures }
    }
}

/// Chooses the links of chains. A level cannot be counted alone, and bought units must not be spent twice.
/// So a level that would pay denies the request.
fn choose_links(parts: &[Part], readings: &mut [Reading]) {
    if parts.iter().all(|part| part.charge.on.link().is_none()) {
        return;
    }
    chain::choose(&parts.iter().map(|part| part.charge).collect::<Vec<_>>(), readings);
    for (part, reading) in parts.iter().zip(readings) {
        let spends = part.charge.is_credit() && !reading.is_on_standby();
        reading.fits = part.is_waived || reading.fits && !spends;
    }
}

/// A fill with which the arithmetic of numbers can count. A sliding window keeps only its sum.
fn as_numbers(fill: Fill) -> Fill {
    if let Fill::Sliding { used, .. } = fill { Fill::Level { used } } else { fill }
}

/// A fill after a request, as the table would have it, and the units that the request took. `turn` is the
/// request's delay if it passes and fits this counter.
fn charged(charge: &Charge, fill: Fill, counting: Counting, turn: Option<Nanos>) -> (Fill, u64) {
    let Charge { quota, cost, on, .. } = *charge;
    match (counting, on, turn) {
        (Counting::Report, ..) => {
            (quota.amended(fill, Amend::AddCost, cost, Nanos::ZERO, Now::default()), cost)
        }
        (Counting::Peek, ..) | (_, ChargeOn::Report, _) => (fill, 0),
        _ if cost == 0 => (fill, 0),
        (_, ChargeOn::Debt, _) => (quota.overrun(fill, cost), cost),
        (_, ChargeOn::Turn(_), Some(delay)) => (quota.charged_after(fill, cost, delay), cost),
        (_, _, Some(_)) => (quota.charged(fill, cost), cost),
        (_, ChargeOn::Always, None) => {
            (quota.saturated(fill, cost), cost.min(quota.remaining(fill)))
        }
        (_, _, None) => (fill, 0),
    }
}
