//! Reservations: units that are charged by an estimate, and corrected once the cost is known.
//! `docs/guides/reservations.md` explains them to users.
//!
//! Reserved units are ordinary charges in the table, so checks know nothing about reservations.
//! This module remembers who was charged what and when. The table decides how much of that still
//! counts.
//!
//! ```text
//!  reserve ─> open ── settle or cancel ───────────────────────────> gone
//!              └─ lease ends ─> expired ── the same, or LATE_MAX ──> gone
//! ```
//!
//! One thread at a time changes the reservations. Checks run concurrently with it.
//!
//! A *step* reserves, prolongs, settles or cancels (`reservation/step.rs`). A *hold* is one limit's
//! part in a reservation (`reservation/hold.rs`). A *chain* is a list of limits, its *links*, that
//! pay in order, and a *split* chain may divide one cost among them (`payment/mod.rs`).
//!
//! The *lease* is the time until a reservation expires. A *denial* means that a limit lacks the
//! units, and a *refusal* that the step could not be performed. The `totals` of a prolongation are
//! its new amounts, and not the totals for billing (`totals/mod.rs`).

mod amount;

mod weights;

mod step;

mod hold;

mod split;

mod saved;

mod encoding;

#[cfg(all(test, not(table_model)))]
mod tests;

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::chain::LINKS_MAX;
use super::charge::{Charge, ChargeOn, LimitId, Link};
use super::command::{Outcome, allowed_before};
use super::decision::{Decision, Reading, Refusal, Verdict};
use super::key::{Key, KeySpace, Seed};
use super::payment::Payments;
use super::permit::PermitId;
use super::quota::{Quota, UNITS_MAX, WINDOW_MIN};
use super::session::{RequestId, Sessions};
use super::table::{Pinned, Stamp};
use super::time::{Nanos, Now, Timestamp};
use super::totals::units_of_check;

pub use amount::{Amount, Meter};
use hold::Hold;
pub use saved::SavedReservations;
use split::HeldChain;
pub use step::{METERS_MAX, Receipt, ReservationId, ReservationState, Step, Terms, Unsettled};
pub use weights::{Weight, WeightedPart, Weights};

/// The lease if the client does not ask for one.
pub const LEASE_DEFAULT: Nanos = Nanos::from_secs(600);

/// The longest time that a reservation stays open, however often it is prolonged. Its charges know
/// only the current calendar window and the next one, so this must be less than a day.
pub const LIFE_MAX: Nanos = Nanos::from_secs(12 * 3600);

/// For how long an expired reservation can still be settled.
pub const LATE_MAX: Nanos = Nanos::from_secs(600);

/// The maximum number of records. A reservation takes one, and one more for each of its limits.
pub const RECORDS_MAX: usize = 1_000_000;

/// The most reservations that one call of `expire` ends or forgets.
const EXPIRIES_MAX: usize = 1024;

/// All reservations of an instance.
pub struct Reservations {
    all: SavedReservations,
    by_time: BTreeSet<(Timestamp, ReservationId)>,
    ids: KeySpace,
    /// Counts only the reservations that have ended. `all` has the sums of the others.
    counts: ReservationCounts,
    /// See [`Reservations::take_changes`].
    changes: Vec<(Charge, i64)>,
}

/// One reservation, open or expired.
#[derive(Clone, Debug)]
pub struct Reservation {
    id: ReservationId,
    began_at: Timestamp,
    /// When it expires or, if it has expired, when it is forgotten.
    due_at: Timestamp,
    lease: Nanos,
    has_expired: bool,
    permit: Option<PermitId>,
    amounts: Vec<Amount>,
    holds: Vec<Hold>,
    /// How many notes of [`SavedReservations`] it has learned of. Snapshots do not have this.
    notes_seen: u64,
}

/// How many reservations there are and how they have ended, for operators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReservationCounts {
    /// Reservations that are open now.
    pub open: u64,
    /// The records of open and expired reservations, see [`RECORDS_MAX`].
    pub records: usize,
    /// Reservations that were settled in time.
    pub settled: u64,
    /// Reservations that were cancelled in time.
    pub cancelled: u64,
    /// Reservations whose lease ended before they were settled or cancelled.
    pub expired: u64,
}

/// The outcome of a step. There is no receipt if the step is refused, or if a new reservation is
/// denied or has no charges.
type Answer = (Outcome, Option<Receipt>);

impl Reservations {
    /// No reservations yet. Their ids derive from `seed`.
    pub fn new(seed: &Seed) -> Self {
        Self::restored(seed, SavedReservations::default())
    }

    /// The reservations of a snapshot.
    pub fn restored(seed: &Seed, all: SavedReservations) -> Self {
        let by_time =
            all.unnoted().map(|reservation| (reservation.due_at, reservation.id)).collect();
        let ids = KeySpace::derive(seed, [&b"reservation"[..]]);
        Self { all, by_time, ids, counts: ReservationCounts::default(), changes: Vec::new() }
    }

    /// Takes what the last step, or the last call of `expire`, has charged or refunded on
    /// calendar limits.
    pub fn take_changes(&mut self) -> impl Iterator<Item = (Charge, i64)> {
        self.changes.drain(..)
    }

    /// Performs a step. Only [`Step::Reserve`] has charges, readings, and perhaps a request id.
    pub(crate) fn perform<F: FnMut() -> Now>(
        &mut self,
        step: &Step,
        charges: &[Charge],
        once: Option<(RequestId, &mut Sessions)>,
        payments: &mut Payments<'_>,
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
    ) -> Answer {
        readings.clear();
        self.changes.clear();

        let followed_up = |receipt| (Outcome::FollowedUp, Some(receipt));
        let answer = match step {
            Step::Reserve { lease: Some(lease), .. } | Step::Prolong { lease: Some(lease), .. }
                if !(WINDOW_MIN..=LIFE_MAX).contains(lease) =>
            {
                Err(Refusal::BadLease { found: *lease })
            }
            // A cluster node does this without the log, so it must not take a serial number.
            Step::Reserve { .. } if charges.is_empty() => {
                Ok((Outcome::Decided(allowed_before(stamp.now(), None, &[])), None))
            }
            Step::Reserve { amounts, terms, lease } => {
                let wanted = Reservation {
                    // It gets its id if it is allowed.
                    id: ReservationId([0; 16]),
                    began_at: stamp.now().time,
                    due_at: stamp.now().time,
                    lease: lease.unwrap_or(LEASE_DEFAULT),
                    has_expired: false,
                    permit: None,
                    amounts: amounts.clone(),
                    holds: new_holds(charges, terms).collect(),
                    notes_seen: 0,
                };
                match once {
                    Some((request, sessions)) => {
                        self.reserve_once(wanted, request, sessions, payments, stamp, readings)
                    }
                    None => self.reserve(wanted, None, payments, stamp, readings),
                }
            }
            Step::Prolong { id, totals, lease } => {
                self.prolong(*id, totals, *lease, payments, stamp).map(followed_up)
            }
            Step::Settle { id, amounts } => {
                self.close(*id, Some(amounts), payments, stamp).map(followed_up)
            }
            Step::Cancel(id) => self.close(*id, None, payments, stamp).map(followed_up),
        };
        answer.unwrap_or_else(|refusal| (Outcome::Refused(refusal), None))
    }

    /// The most that a step may be granted on each counter.
    pub fn wanted(
        &self,
        step: &Step,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Vec<Charge> {
        match step {
            Step::Reserve { amounts, terms, .. } => {
                new_holds(charges, terms).map(|hold| hold.missing_charge(amounts)).collect()
            }
            Step::Prolong { id, totals, .. }
                if let Some(reservation) =
                    self.all.find(*id).filter(|reservation| !reservation.has_expired)
                    && let Ok(amounts) = reservation.amounts_with(totals) =>
            {
                let single = reservation.holds.iter().filter(|hold| !hold.is_split());
                let charges = single.map(|hold| hold.missing_charge(&amounts));
                let may_grow = |charge: &Charge| {
                    charge.cost > 0 && !pinned.is_outdated(charge, &mut Stamp::at(now))
                };
                charges.filter(may_grow).collect()
            }
            _ => Vec::new(),
        }
    }

    /// The id of the reservation that a request has made at `done_at`. It derives from the
    /// request's id, so that a repeat finds the reservation. A text id can be used again once it is
    /// forgotten, and then names another reservation.
    pub fn id_of(&self, request: RequestId, done_at: Timestamp) -> ReservationId {
        let key = match request {
            RequestId::Numbered { session, sequence } => {
                self.ids.key_of_one([session, sequence].map(u64::to_le_bytes).as_flattened())
            }
            RequestId::Text(id) => self.ids.key([&id.name[..], &done_at.as_nanos().to_le_bytes()]),
        };
        ReservationId(encoding::joined(key.words()))
    }

    /// Charges the estimate of `new`. If all limits allow it, gives `new` an id and stores it.
    fn reserve<F: FnMut() -> Now>(
        &mut self,
        mut new: Reservation,
        request: Option<RequestId>,
        payments: &mut Payments<'_>,
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Answer, Refusal> {
        let is_full = self.all.sums.records + new.records() > RECORDS_MAX;
        fit_chains(&new.holds, &mut new.amounts, payments, stamp.now());
        let mut holds: Vec<&mut Hold> = new.holds.iter_mut().collect();
        let charges = fitted_charges(&holds, &mut new.amounts, payments, stamp, readings)?;
        if is_full {
            // A caller that gets a refusal has no decision, and may let the request pass. So if a
            // limit is used up, the answer is its denial and not the refusal.
            let peeked = payments.peek(&charges, stamp, readings)?;
            if peeked.verdict == Verdict::Deny {
                return Ok((Outcome::Decided(peeked), None));
            }
            return Err(Refusal::TooManyReservations);
        }

        let decision = charge(&mut holds, &charges, payments, stamp, readings)?;
        self.note_reserved(&charges, readings, decision.verdict);
        if decision.verdict == Verdict::Deny {
            return Ok((Outcome::Decided(decision), None));
        }

        let mut readings = readings.iter();
        new.holds
            .retain(|hold| readings.next().is_some_and(|reading| hold.is_needed_later(reading)));
        new.holds.shrink_to_fit();
        for hold in &mut new.holds {
            hold.leave_chain();
            hold.keep_draws(payments.take_draws(hold.charge.key));
        }

        // A denial takes no serial number, because a node may deny without the log.
        // No request has the sequence number 0.
        let request = request.unwrap_or_else(|| RequestId::Numbered {
            session: payments.pinned.next_serial(),
            sequence: 0,
        });
        new.id = self.id_of(request, new.began_at);
        new.permit = decision.permit.map(|permit| permit.id);
        new.renew(None, payments.pinned, stamp);

        let receipt = new.receipt(ReservationState::Open, stamp.now());
        self.insert(Arc::new(new));
        Ok((Outcome::Decided(Decision { permit: None, ..decision }), Some(receipt)))
    }

    /// Notes for the totals what a new reservation has charged on calendar limits.
    fn note_reserved(&mut self, charges: &[Charge], readings: &[Reading], verdict: Verdict) {
        for (charge, reading) in charges.iter().zip(readings) {
            if !is_calendar(charge) {
                continue;
            }

            let units = units_of_check(charge, reading, verdict);
            let is_empty_estimate = units == 0 && verdict == Verdict::Allow && reading.pays();
            if is_empty_estimate && charge.on != ChargeOn::Report {
                // Even an estimate of nothing opens a total, because only this request brings the
                // customer's name. Totals ignore a change of 0, so one unit is added and taken off.
                self.changes.extend([(*charge, 1), (*charge, -1)]);
            } else {
                self.changes.push((*charge, units as i64));
            }
        }
    }

    /// Reserves, unless this request did so before. A denial is not remembered.
    fn reserve_once<F: FnMut() -> Now>(
        &mut self,
        new: Reservation,
        request: RequestId,
        sessions: &mut Sessions,
        payments: &mut Payments<'_>,
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Answer, Refusal> {
        match sessions.find(request, new.began_at) {
            Err(error) => Ok((Outcome::BadId(error), None)),
            Ok(Some(done)) => {
                let id = self.id_of(request, done.at);
                let known = self.all.find(id).filter(|known| !known.has_expired);
                let known = known.ok_or(Refusal::ReservationEnded)?;

                let charges: Vec<_> =
                    new.holds.iter().map(|hold| hold.missing_charge(&known.amounts)).collect();
                let now = payments.peek(&charges, stamp, readings)?.now;
                for reading in readings.iter_mut() {
                    reading.fits = true;
                }
                done.payers.show(&charges, readings);

                sessions.note_repeat(request);
                let receipt = known.receipt(ReservationState::Open, now);
                Ok((Outcome::Repeated(allowed_before(now, None, readings)), Some(receipt)))
            }
            Ok(None) => {
                let charges: Vec<Charge> = new.holds.iter().map(|hold| hold.charge).collect();
                let (outcome, receipt) =
                    self.reserve(new, Some(request), payments, stamp, readings)?;
                if receipt.is_some() {
                    sessions.mark_done(request, None);
                    sessions.note_payers(request, &charges, readings);
                }
                Ok((outcome, receipt))
            }
        }
    }

    fn prolong<F: FnMut() -> Now>(
        &mut self,
        id: ReservationId,
        totals: &[Amount],
        lease: Option<Nanos>,
        payments: &mut Payments<'_>,
        stamp: &mut Stamp<F>,
    ) -> Result<Receipt, Refusal> {
        let Some(mut taken) = self.remove(id) else { return Ok(unknown(id)) };
        let reservation = Arc::make_mut(&mut taken);
        let state = if reservation.has_expired {
            Ok(ReservationState::Expired)
        } else {
            let raised = reservation
                .track_changes(&mut self.changes, |open| open.raise(totals, payments, stamp));
            if raised.is_ok() {
                reservation.renew(lease, payments.pinned, stamp);
            }
            raised
        };

        let receipt = state.map(|state| reservation.receipt(state, stamp.now()));
        self.insert(taken);
        receipt
    }

    /// Settles a reservation, or cancels it if `used` is `None`. If the table refuses an overrun,
    /// the reservation stays, and a retry settles the remaining limits.
    fn close<F: FnMut() -> Now>(
        &mut self,
        id: ReservationId,
        used: Option<&[Amount]>,
        payments: &mut Payments<'_>,
        stamp: &mut Stamp<F>,
    ) -> Result<Receipt, Refusal> {
        let Some(mut taken) = self.remove(id) else { return Ok(unknown(id)) };
        let reservation = Arc::make_mut(&mut taken);

        match used {
            Some(used) => {
                let settle =
                    |reservation: &mut Reservation| reservation.settle(used, payments, stamp);
                if let Err(refusal) = reservation.track_changes(&mut self.changes, settle) {
                    self.insert(taken);
                    return Err(refusal);
                }
            }
            None => {
                // A limit that counts denied requests counts cancelled ones too.
                let returns = |hold: &Hold| hold.charge.on != ChargeOn::Always;
                reservation.track_changes(&mut self.changes, |reservation| {
                    reservation.give_back(returns, payments, stamp)
                });
                for reserved in &mut reservation.amounts {
                    reserved.amount = 0;
                }
            }
        }
        reservation.release_permit(payments.pinned, stamp);

        // An expired reservation was counted when it expired.
        if reservation.has_expired {
            return Ok(reservation.receipt(ReservationState::Expired, stamp.now()));
        }
        match used {
            Some(_) => self.counts.settled += 1,
            None => self.counts.cancelled += 1,
        }
        Ok(reservation.receipt(ReservationState::Closed, stamp.now()))
    }

    /// Whether `expire` has work to do.
    pub fn is_due(&self, now: Timestamp) -> bool {
        self.by_time.first().is_some_and(|(due_at, _)| *due_at <= now)
    }

    /// Ends reservations whose lease is over, and forgets those that ended long ago. It may leave
    /// some for the next call.
    pub(crate) fn expire<F: FnMut() -> Now>(
        &mut self,
        payments: &mut Payments<'_>,
        stamp: &mut Stamp<F>,
    ) {
        self.changes.clear();
        for _ in 0..EXPIRIES_MAX {
            let first = self.by_time.first().filter(|(due_at, _)| *due_at <= stamp.now().time);
            let Some(mut due) = first.map(|(_, id)| *id).and_then(|id| self.remove(id)) else {
                return;
            };
            if due.has_expired {
                // The time for a late settlement is over too, so the reservation stays removed.
                continue;
            }

            let expired = Arc::make_mut(&mut due);
            let returns = |hold: &Hold| hold.terms.unsettled == Unsettled::Returned;
            expired.track_changes(&mut self.changes, |expired| {
                expired.give_back(returns, payments, stamp)
            });
            expired.release_permit(payments.pinned, stamp);

            expired.has_expired = true;
            expired.due_at = expired.due_at.after(LATE_MAX);
            self.counts.expired += 1;
            self.insert(due);
        }
    }

    /// Notes that an operator has set these counters. What they hold now is not what was reserved,
    /// so none of it can be refunded.
    pub fn note_set(&mut self, charges: &[Charge]) {
        for charge in charges {
            self.all.note_set(charge.key);
        }
    }

    /// Notes that an operator has set the clock. Fixed and calendar windows have moved, so earlier
    /// charges in them can no longer be refunded.
    pub fn note_clock_set(&mut self) {
        self.all.note_clock_set();
    }

    /// The units that open reservations were charged on a counter.
    pub fn reserved(&self, key: Key) -> u64 {
        self.all.reserved(key)
    }

    /// How many reservations there are now, and how the earlier ones have ended.
    pub fn counts(&self) -> ReservationCounts {
        ReservationCounts {
            open: self.all.sums.open,
            records: self.all.sums.records,
            ..self.counts
        }
    }

    /// An upper bound of the memory of all reservations. It is the same on all machines.
    pub fn bytes(&self) -> u64 {
        self.all.bytes()
    }

    /// What one more reservation adds to [`Reservations::bytes`], if its pages exist.
    pub const fn bytes_of_new(amounts: usize, holds: usize) -> u64 {
        saved::bytes_with(amounts, holds) as u64
    }

    /// The number of reservations, open or expired.
    pub fn kept(&self) -> u64 {
        self.all.sums.kept
    }

    /// All reservations, for a snapshot. It copies none of them.
    pub fn saved(&self) -> SavedReservations {
        self.all.clone()
    }

    /// Takes the reservations of `other`, and returns its own. The counts of ended reservations
    /// stay.
    pub fn replace(&mut self, other: Self) -> Self {
        core::mem::replace(self, Self { counts: self.counts, ..other })
    }

    /// A hash by which replicas compare which reservations they have. Zero if there are none.
    pub fn hash(&self) -> u64 {
        self.all.sums.hash
    }

    fn insert(&mut self, new: Arc<Reservation>) {
        self.remove(new.id);
        self.by_time.insert((new.due_at, new.id));
        self.all.push(new);
    }

    fn remove(&mut self, id: ReservationId) -> Option<Arc<Reservation>> {
        let old = self.all.take(id)?;
        let was_indexed = self.by_time.remove(&(old.due_at, id));
        debug_assert!(was_indexed, "each reservation is indexed by the time when it is due");
        Some(old)
    }
}

impl Reservation {
    /// How much of [`RECORDS_MAX`] it takes.
    pub fn records(&self) -> usize {
        1 + self.holds.len()
    }

    /// Whether one of its limits is a calendar quarter or year.
    pub fn has_long_period(&self) -> bool {
        let mut quotas = self.holds.iter().map(|hold| &hold.charge.quota);
        quotas.any(|quota| quota.has_long_period())
    }

    /// Whether one of its limits charges a weighted sum.
    pub fn has_weights(&self) -> bool {
        self.holds.iter().any(|hold| !hold.terms.weights.is_empty())
    }

    /// Whether it holds units of a split chain or a balance.
    pub fn has_payments(&self) -> bool {
        self.holds.iter().any(Hold::is_split)
    }

    /// Gives its limits the numbers that they have in another policy.
    pub fn renumber(&mut self, number_of: impl Fn(LimitId) -> LimitId) {
        for hold in &mut self.holds {
            hold.charge.limit = number_of(hold.charge.limit);
        }
    }

    /// Runs `step`, and adds to `changes` by how much the cost of each calendar limit has changed.
    fn track_changes<T>(
        &mut self,
        changes: &mut Vec<(Charge, i64)>,
        step: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let first = changes.len();
        changes.extend(self.calendar_charges().map(|charge| (*charge, 0)));
        let result = step(self);
        for ((before, units), after) in changes[first..].iter_mut().zip(self.calendar_charges()) {
            *units = after.cost as i64 - before.cost as i64;
        }
        result
    }

    /// The charges on calendar limits. Split chains are left out, because they book their own
    /// totals.
    fn calendar_charges(&self) -> impl Iterator<Item = &Charge> {
        self.holds
            .iter()
            .map(|hold| &hold.charge)
            .filter(|charge| is_calendar(charge) && !charge.is_payment())
    }

    /// Returns its amounts, with those in `named` replaced.
    fn amounts_with(&self, named: &[Amount]) -> Result<Vec<Amount>, Refusal> {
        let mut amounts = self.amounts.clone();
        for new in named {
            let known = amounts.iter_mut().find(|known| known.meter == new.meter);
            let known = known.ok_or(Refusal::UnknownMeter)?;
            *known = Amount { amount: new.amount.min(UNITS_MAX), ..*new };
        }
        Ok(amounts)
    }

    /// Raises the amounts to new totals, and charges the difference.
    fn raise<F: FnMut() -> Now>(
        &mut self,
        totals: &[Amount],
        payments: &mut Payments<'_>,
        stamp: &mut Stamp<F>,
    ) -> Result<ReservationState, Refusal> {
        let mut amounts = self.amounts_with(totals)?;
        for (new, old) in amounts.iter_mut().zip(&self.amounts) {
            new.amount = new.amount.max(old.amount);
            new.at_least = new.at_least.max(old.amount);
        }

        let now = stamp.now();
        fit_chains(&self.holds, &mut amounts, payments, now);
        let lacks_units = |chain: HeldChain| {
            chain.first(&self.holds).units(&amounts) > chain.units_max(&self.holds, payments, now)
        };
        if HeldChain::all(&self.holds).any(lacks_units) {
            return Ok(ReservationState::Denied);
        }

        let grows =
            |hold: &&mut Hold| !hold.is_split() && hold.units(&amounts) > hold.units(&self.amounts);
        let mut holds: Vec<&mut Hold> = self.holds.iter_mut().filter(grows).collect();
        // An outdated charge could reduce a bucket's debt, or open a window again.
        if holds.iter().any(|hold| payments.pinned.is_outdated(&hold.charge, stamp)) {
            return Ok(ReservationState::Denied);
        }

        let readings = &mut Vec::new();
        let mut charges = fitted_charges(&holds, &mut amounts, payments, stamp, readings)?;
        // This is no new request, so a denial is not charged.
        for charge in &mut charges {
            charge.on = ChargeOn::Allow;
        }
        if charge(&mut holds, &charges, payments, stamp, readings)?.verdict == Verdict::Deny {
            return Ok(ReservationState::Denied);
        }

        self.amounts = amounts;
        self.settle_chains(payments, stamp.now());
        Ok(ReservationState::Open)
    }

    /// Replaces the estimate by what was used, and charges or refunds the difference on each limit.
    fn settle<F: FnMut() -> Now>(
        &mut self,
        used: &[Amount],
        payments: &mut Payments<'_>,
        stamp: &mut Stamp<F>,
    ) -> Result<(), Refusal> {
        let mut amounts = self.amounts_with(used)?;
        for hold in self.holds.iter_mut().filter(|hold| !hold.terms.weights.is_empty()) {
            hold.terms.choose_sum_or_parts(&mut amounts, used);
        }

        for hold in self.holds.iter_mut().filter(|hold| !hold.is_split()) {
            hold.settle(hold.units(&amounts), payments.pinned, stamp)?;
        }
        self.amounts = amounts;
        self.settle_chains(payments, stamp.now());
        Ok(())
    }

    /// Charges or refunds each split chain, so that it has paid for the reservation's amounts.
    fn settle_chains(&mut self, payments: &mut Payments<'_>, now: Now) {
        for chain in HeldChain::all(&self.holds) {
            let units = chain.first(&self.holds).units(&self.amounts);
            chain.settle(&mut self.holds, units, payments, now);
        }
    }

    /// Begins a lease. The permit lasts as long.
    fn renew<F: FnMut() -> Now>(
        &mut self,
        lease: Option<Nanos>,
        pinned: &Pinned<'_>,
        stamp: &mut Stamp<F>,
    ) {
        let lease = lease.unwrap_or(self.lease);
        if let Some(permit) = self.permit {
            // This cannot be refused: each lease of a reservation is valid for a permit too.
            let _ = pinned.renew(permit, Some(lease), stamp);
        }
        self.due_at = stamp.now().time.after(lease).min(self.began_at.after(LIFE_MAX));
    }

    /// Refunds all units of the holds that `returns` chooses.
    fn give_back<F: FnMut() -> Now>(
        &mut self,
        returns: impl Fn(&Hold) -> bool,
        payments: &mut Payments<'_>,
        stamp: &mut Stamp<F>,
    ) {
        for chain in HeldChain::all(&self.holds) {
            if returns(chain.first(&self.holds)) {
                chain.settle(&mut self.holds, 0, payments, stamp.now());
            }
        }
        for hold in self.holds.iter_mut().filter(|hold| returns(hold) && !hold.is_split()) {
            // Settling at 0 only refunds, and the table never refuses a refund.
            let _ = hold.settle(0, payments.pinned, stamp);
        }
    }

    fn release_permit<F: FnMut() -> Now>(&mut self, pinned: &Pinned<'_>, stamp: &mut Stamp<F>) {
        if let Some(permit) = self.permit.take() {
            pinned.release(permit, stamp);
        }
    }

    fn receipt(&self, state: ReservationState, now: Now) -> Receipt {
        let is_open = matches!(state, ReservationState::Open | ReservationState::Denied);
        Receipt {
            id: self.id,
            state,
            granted: self.amounts.iter().map(|granted| (granted.meter, granted.amount)).collect(),
            expires_after: if is_open { self.due_at.since(now.time) } else { Nanos::ZERO },
        }
    }
}

/// An uncharged hold for each charge of a new reservation.
fn new_holds(charges: &[Charge], terms: &[Terms]) -> impl Iterator<Item = Hold> {
    charges.iter().zip(terms).map(|(charge, terms)| Hold::new(charge, terms.clone()))
}

fn is_calendar(charge: &Charge) -> bool {
    matches!(charge.quota, Quota::Calendar(_) | Quota::Prepaid(_))
}

fn unknown(id: ReservationId) -> Receipt {
    let state = ReservationState::Unknown;
    Receipt { id, state, granted: Vec::new(), expires_after: Nanos::ZERO }
}

/// Lowers the amounts to what the split chains have left, as far as the client allows it.
fn fit_chains(holds: &[Hold], amounts: &mut [Amount], payments: &Payments<'_>, now: Now) {
    if amounts.iter().any(|wanted| wanted.at_least < wanted.amount) {
        for chain in HeldChain::all(holds) {
            chain.fit(holds, amounts, payments, now);
        }
    }
}

/// Lowers the amounts to what the limits outside split chains have left, as far as the client
/// allows it. Returns the charges for the resulting amounts.
fn fitted_charges<F: FnMut() -> Now>(
    holds: &[&mut Hold],
    amounts: &mut [Amount],
    payments: &mut Payments<'_>,
    stamp: &mut Stamp<F>,
    readings: &mut Vec<Reading>,
) -> Result<Vec<Charge>, Refusal> {
    if amounts.iter().any(|wanted| wanted.at_least < wanted.amount) {
        payments.peek(&missing_charges(holds, amounts), stamp, readings)?;
        for (hold, reading) in holds.iter().zip(&*readings) {
            if hold.is_split() {
                continue;
            }
            match hold.charge.on.link().and_then(|link| chain_amount_max(link, holds, readings)) {
                Some(amount_max) => hold.fit(amounts, amount_max),
                None => hold.fit_units(amounts, reading.remaining()),
            }
        }
    }
    Ok(missing_charges(holds, amounts))
}

fn missing_charges(holds: &[&mut Hold], amounts: &[Amount]) -> Vec<Charge> {
    holds.iter().map(|hold| hold.missing_charge(amounts)).collect()
}

/// The largest amount that the chain of `link` can pay without splitting. A chain has as much as
/// its fullest link, and a link as much as its emptiest window.
fn chain_amount_max(link: Link, holds: &[&mut Hold], readings: &[Reading]) -> Option<u64> {
    let mut chain_max = None;
    for rank in 0..LINKS_MAX {
        let on = ChargeOn::Link(Link { rank, ..link });
        let windows =
            holds.iter().zip(readings).filter(|(hold, _)| !hold.is_split() && hold.charge.on == on);
        let link_max = windows.map(|(hold, reading)| hold.amount_max(reading)).min();
        chain_max = chain_max.max(link_max);
    }
    chain_max
}

/// Charges all holds, or none of them.
fn charge<F: FnMut() -> Now>(
    holds: &mut [&mut Hold],
    charges: &[Charge],
    payments: &mut Payments<'_>,
    stamp: &mut Stamp<F>,
    readings: &mut Vec<Reading>,
) -> Result<Decision, Refusal> {
    let decision = payments.check(charges, stamp, readings)?;
    if decision.verdict == Verdict::Allow {
        for ((hold, charge), reading) in holds.iter_mut().zip(charges).zip(readings) {
            hold.note(charge.cost, reading, decision.now.time);
        }
    }
    Ok(decision)
}
