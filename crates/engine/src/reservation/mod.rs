//! Reservations, for costs that are known only after a request has been served.
//!
//! Charging such a cost afterwards would let any number of concurrent requests pass on the same
//! free units. A caller therefore *reserves* an estimate on all applicable limits or on none. The
//! caller may extend (*prolong*) the reservation, and finally *settles* it at the actual cost or
//! cancels it. Each of these commands is a [`Step`]. `docs/guides/reservations.md` is the user
//! guide.
//!
//! Simply refunding the unused estimate would over-admit, because those units may have refilled and
//! been spent again meanwhile. A refund therefore returns only units that still count against the
//! limit. A cost above the estimate is an *overrun*, and is charged as debt. On split chains and
//! prepaid balances, even such a refund would make bills depend on estimates, so the estimate is
//! held instead of charged:
//!
//! | limit | stored as | reserving | settling |
//! | --- | --- | --- | --- |
//! | split chain or balance | a *hold* | holds the estimate | books the actual cost |
//! | any other | a *part* | charges the estimate | charges or refunds the difference |
//!
//! A reservation expires when its lease ends, and each limit then keeps or returns the estimate
//! (see [`UnsettledAction`]). The reservation is retained for another [`LATE_SETTLEMENT_MAX`], so
//! that a late settlement is still charged.
//!
//! ```text
//! reserve ─> open ── settle or cancel ───────────────────────────────> removed
//!             └─ lease ends ─> expired ── settle, cancel or timeout ─> removed
//! ```
//!
//! Only one thread applies a step at a time. Checks run concurrently with that thread.

mod amount;

mod weights;

mod step;

mod part;

mod hold;

mod legacy;

mod fit;

mod record;

mod saved;

mod encoding;

#[cfg(all(test, not(table_model)))]
mod tests;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::billing::holds::{CustomerHolds, CustomerId};
use super::billing::payment::{Payments, customer_of};
use super::billing::totals::units_of_check;
use super::charge::{Charge, ChargeOn, LimitId};
use super::command::{Outcome, replayed_decision};
use super::decision::{Decision, Reading, Refusal, Verdict};
use super::key::{Key, KeySpace, Seed};
use super::quota::{Quota, WINDOW_MIN};
use super::rules;
use super::session::{LockedRequest, RequestId};
use super::table::{DecisionClock, Pinned};
use super::time::{Nanos, Now, Timestamp};

pub use amount::{Amount, Meter};
use fit::{charge, fit_chains, fitted_charges};
use part::ReservedPart;
pub use record::Reservation;
use record::is_calendar;
pub use saved::SavedReservations;
pub use step::{
    METERS_MAX, PaidLink, Receipt, ReservationId, ReservationState, ReservationTerms, Step,
    UnsettledAction,
};
pub use weights::{Weight, WeightedPart, Weights};

/// The lease of a reservation that specifies none.
pub const LEASE_DEFAULT: Nanos = Nanos::from_secs(600);

/// The maximum time that a reservation stays open, including extensions. Must be less than a day,
/// because a charge knows only the current calendar window and the next.
pub const LIFETIME_MAX: Nanos = Nanos::from_secs(12 * 3600);

/// How long an expired reservation can still be settled.
pub const LATE_SETTLEMENT_MAX: Nanos = Nanos::from_secs(600);

/// The maximum number of records. A reservation uses one record, plus one for each of its limits.
pub const RECORDS_MAX: usize = 1_000_000;

/// Bounds the work of one call to `expire`.
const EXPIRIES_MAX: usize = 1024;

/// All open reservations, and the expired ones that can still be settled.
pub struct Reservations {
    all: SavedReservations,
    /// An index of `all` by `due_at`.
    by_time: BTreeSet<(Timestamp, ReservationId)>,
    ids: KeySpace,
    /// Only the counts of ended reservations are maintained here. The others come from `all`.
    counts: ReservationCounts,
    /// See [`Self::drain_changes`].
    changes: Vec<(Charge, i64)>,
}

/// Statistics for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReservationCounts {
    pub open: u64,
    /// The current usage of [`RECORDS_MAX`].
    pub records: usize,
    /// Reservations that were settled before they expired.
    pub settled: u64,
    /// Reservations that were cancelled before they expired.
    pub cancelled: u64,
    pub expired: u64,
}

/// There is no receipt if the step is refused, or if a new reservation is denied or has no charges.
type StepResult = (Outcome, Option<Receipt>);

/// A new reservation that has not been decided yet. It has one part for each charge in `requested`.
struct PendingReservation<'c> {
    reservation: Reservation,
    requested: &'c [Charge],
    /// The locked customer of each payment, by key.
    customers: Vec<(Key, CustomerId)>,
}

impl<'c> PendingReservation<'c> {
    /// Locks the holds of all customers that `requested` charges.
    fn lock(
        reservation: Reservation,
        requested: &'c [Charge],
        payments: &mut Payments<'_>,
    ) -> Self {
        let links = requested.iter().filter(|charge| charge.is_payment());
        let customers: Vec<_> =
            links.map(|link| (link.key, customer_of(link, payments.totals))).collect();
        payments.lock(customers.iter().map(|(_, customer)| *customer));
        Self { reservation, requested, customers }
    }
}

impl Reservations {
    /// Creates an empty set. Reservation ids are derived from `seed`.
    pub fn new(seed: &Seed) -> Self {
        Self::from_saved(seed, SavedReservations::default())
    }

    pub fn from_saved(seed: &Seed, all: SavedReservations) -> Self {
        let by_time =
            all.iter_raw().map(|reservation| (reservation.due_at, reservation.id)).collect();
        let ids = KeySpace::derive(seed, [&b"reservation"[..]]);
        Self { all, by_time, ids, counts: ReservationCounts::default(), changes: Vec::new() }
    }

    /// Returns the units that the last step or expiry charged (positive) or refunded (negative) on
    /// calendar limits, for the usage totals. Split chains and prepaid balances are included only
    /// for a new reservation under the rules in `legacy.rs`.
    pub fn drain_changes(&mut self) -> impl Iterator<Item = (Charge, i64)> {
        self.changes.drain(..)
    }

    /// Applies `step`. Only [`Step::Reserve`] uses `charges`, `readings` and `request`.
    pub(crate) fn apply<F: FnMut() -> Now>(
        &mut self,
        step: &Step,
        charges: &[Charge],
        request: Option<&mut LockedRequest<'_>>,
        payments: &mut Payments<'_>,
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> StepResult {
        readings.clear();
        self.changes.clear();

        let followed_up = |receipt| (Outcome::ReservationUpdated, Some(receipt));
        let answer = match step {
            Step::Reserve { lease: Some(lease), .. } | Step::Prolong { lease: Some(lease), .. }
                if !(WINDOW_MIN..=LIFETIME_MAX).contains(lease) =>
            {
                Err(Refusal::BadLease { found: *lease })
            }
            // A cluster node handles this case without the log, so it must not consume a serial
            // number.
            Step::Reserve { .. } if charges.is_empty() => {
                Ok((Outcome::Decided(replayed_decision(clock.now(), None, &[])), None))
            }
            Step::Reserve { amounts, terms, lease } => {
                let reservation = Reservation {
                    // The id is assigned once the reservation is allowed.
                    id: ReservationId([0; 16]),
                    began_at: clock.now().time,
                    due_at: clock.now().time,
                    lease: lease.unwrap_or(LEASE_DEFAULT),
                    has_expired: false,
                    permit: None,
                    amounts: amounts.clone(),
                    parts: new_parts(charges, terms).collect(),
                    holds: Vec::new(),
                    applied_set_serial: 0,
                };
                let pending = PendingReservation::lock(reservation, charges, payments);
                match request {
                    Some(request) => {
                        self.reserve_idempotent(pending, request, payments, clock, readings)
                    }
                    None => self.reserve(pending, None, payments, clock, readings),
                }
            }
            Step::Prolong { id, totals, lease } => {
                self.prolong(*id, totals, *lease, payments, clock).map(followed_up)
            }
            Step::Settle { id, amounts } => {
                self.close(*id, Some(amounts), payments, clock).map(followed_up)
            }
            Step::Cancel(id) => self.close(*id, None, payments, clock).map(followed_up),
        };
        answer.unwrap_or_else(|refusal| (Outcome::Refused(refusal), None))
    }

    /// Returns the most that `step` may charge to counters if it is granted in full. Overruns are
    /// not included, because they are never denied.
    pub fn max_charges(
        &self,
        step: &Step,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Vec<Charge> {
        match step {
            Step::Reserve { amounts, terms, .. } => {
                new_parts(charges, terms).map(|part| part.missing_charge(amounts)).collect()
            }
            Step::Prolong { id, totals, .. }
                if let Some(reservation) =
                    self.all.find(*id).filter(|reservation| !reservation.has_expired)
                    && let Ok(amounts) = reservation.amounts_with(totals) =>
            {
                let single = reservation.parts.iter().filter(|part| !part.is_split());
                let charges = single.map(|part| part.missing_charge(&amounts));
                let may_grow = |charge: &Charge| {
                    charge.cost > 0 && !pinned.is_outdated(charge, &mut DecisionClock::at(now))
                };
                charges.filter(may_grow).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Derives the id of the reservation that `request` made, so that a retry can find it.
    pub fn id_for_request(&self, request: RequestId, completed_at: Timestamp) -> ReservationId {
        let key = match request {
            RequestId::Numbered { session, sequence } => {
                self.ids.key_of_one([session, sequence].map(u64::to_le_bytes).as_flattened())
            }
            // An idempotency key can be reused once it has expired, so the time is hashed too.
            RequestId::Key(id) => {
                self.ids.key([&id.hash[..], &completed_at.as_nanos().to_le_bytes()])
            }
        };
        ReservationId(encoding::id_from_words(key.to_words()))
    }

    fn reserve<F: FnMut() -> Now>(
        &mut self,
        PendingReservation { reservation: mut new, requested, customers }: PendingReservation<'_>,
        request: Option<RequestId>,
        payments: &mut Payments<'_>,
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<StepResult, Refusal> {
        let makes_holds = payments.ledger.rules_version() >= rules::HOLDS;
        let is_full = self.all.sums.records + new.records() > RECORDS_MAX
            || payments.customers.iter().any(CustomerHolds::is_full);
        fit_chains(requested, &new.parts, &mut new.amounts, payments, clock.now());
        let mut parts: Vec<&mut ReservedPart> = new.parts.iter_mut().collect();
        let mut charges = fitted_charges(&parts, &mut new.amounts, payments, clock, readings)?;
        if makes_holds {
            require_one_unit(&mut charges, requested, &parts);
        } else {
            payments.draws = Some(BTreeMap::new());
        }

        // A denial takes precedence over the capacity error, because a caller may fail open on an
        // error.
        if is_full {
            let peeked = payments.peek(&charges, clock, readings)?;
            if peeked.verdict == Verdict::Deny {
                return Ok((Outcome::Decided(peeked), None));
            }
            return Err(Refusal::TooManyReservations);
        }

        let decision = charge(&mut parts, &charges, payments, clock, readings)?;
        for (charge, reading) in charges.iter().zip(&*readings) {
            if is_calendar(charge) && !(makes_holds && charge.is_payment()) {
                self.record_reserved(charge, reading, decision.verdict);
            }
        }
        if decision.verdict == Verdict::Deny {
            return Ok((Outcome::Decided(decision), None));
        }

        new.retain_needed_parts(readings);
        if !makes_holds {
            let positions = 0..new.parts.len();
            legacy::store_draws(&mut new.parts, positions, payments);
        } else if !customers.is_empty() {
            new.open_holds(&customers, payments, clock.now());
            payments.refresh_readings(&charges, clock.now(), readings);
        }
        new.parts.shrink_to_fit();

        // Only an allowed reservation consumes a serial number, because a node may deny without the
        // log. Real sequence numbers start at 1, so 0 cannot collide.
        let request = request.unwrap_or_else(|| RequestId::Numbered {
            session: payments.pinned.next_serial(),
            sequence: 0,
        });
        new.id = self.id_for_request(request, new.began_at);
        new.permit = decision.permit.map(|permit| permit.id);
        new.renew(None, payments.pinned, clock);

        let receipt = new.receipt(ReservationState::Open, clock.now());
        self.insert(Arc::new(new));
        Ok((Outcome::Decided(Decision { permit: None, ..decision }), Some(receipt)))
    }

    /// Records a new reservation's charge for the usage totals.
    fn record_reserved(&mut self, charge: &Charge, reading: &Reading, verdict: Verdict) {
        let units = units_of_check(charge, reading, verdict);
        let is_empty_estimate = units == 0 && verdict == Verdict::Allow && reading.is_payer();
        if is_empty_estimate && charge.on != ChargeOn::Report {
            // Even an estimate of 0 must create the total, because only this request carries the
            // customer's name. Totals ignore a change of 0, so add a unit and remove it.
            self.changes.extend([(*charge, 1), (*charge, -1)]);
        } else {
            self.changes.push((*charge, units as i64));
        }
    }

    /// Reserves, or replays the result if `request` has already made a reservation.
    fn reserve_idempotent<F: FnMut() -> Now>(
        &mut self,
        pending: PendingReservation<'_>,
        request: &mut LockedRequest<'_>,
        payments: &mut Payments<'_>,
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<StepResult, Refusal> {
        let new = &pending.reservation;
        match request.find(new.began_at) {
            Err(error) => Ok((Outcome::BadId(error), None)),
            Ok(Some(completed)) => {
                let id = self.id_for_request(request.id(), completed.completed_at);
                let known = self.all.find(id).filter(|known| !known.has_expired);
                let known = known.ok_or(Refusal::ReservationEnded)?;

                let charges: Vec<_> =
                    new.parts.iter().map(|part| part.missing_charge(&known.amounts)).collect();
                let now = payments.peek(&charges, clock, readings)?.now;
                for reading in readings.iter_mut() {
                    reading.fits = true;
                }
                completed.payers.apply_to(&charges, readings);

                request.record_replay();
                let receipt = known.receipt(ReservationState::Open, now);
                Ok((Outcome::Replayed(replayed_decision(now, None, readings)), Some(receipt)))
            }
            Ok(None) => {
                let charges = pending.requested;
                let (outcome, receipt) =
                    self.reserve(pending, Some(request.id()), payments, clock, readings)?;
                if receipt.is_some() {
                    request.mark_completed(None);
                    request.record_payers(charges, readings);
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
        clock: &mut DecisionClock<F>,
    ) -> Result<Receipt, Refusal> {
        let Some(mut removed) = self.remove(id) else { return Ok(unknown_receipt(id)) };
        let reservation = Arc::make_mut(&mut removed);
        reservation.lock_customers(payments);
        let state = if reservation.has_expired {
            Ok(ReservationState::Expired)
        } else {
            let raised = reservation
                .track_changes(&mut self.changes, |open| open.raise(totals, payments, clock));
            if raised.is_ok() {
                reservation.renew(lease, payments.pinned, clock);
            }
            raised
        };

        let receipt = state.map(|state| reservation.receipt(state, clock.now()));
        self.insert(removed);
        receipt
    }

    /// Settles the reservation at `used`, or cancels it if `used` is `None`.
    ///
    /// If the table refuses an overrun, the reservation is kept, and a retry settles the remaining
    /// limits.
    fn close<F: FnMut() -> Now>(
        &mut self,
        id: ReservationId,
        used: Option<&[Amount]>,
        payments: &mut Payments<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Result<Receipt, Refusal> {
        let Some(mut removed) = self.remove(id) else { return Ok(unknown_receipt(id)) };
        let reservation = Arc::make_mut(&mut removed);

        reservation.lock_customers(payments);
        if reservation.has_holds() {
            // A check may have moved the counters to the next window before the lock was taken.
            clock.refresh();
        }
        let mut paid = Vec::new();
        match used {
            Some(used) => {
                let settle =
                    |reservation: &mut Reservation| reservation.settle(used, payments, clock);
                match reservation.track_changes(&mut self.changes, settle) {
                    Ok(links) => paid = links,
                    Err(refusal) => {
                        self.insert(removed);
                        return Err(refusal);
                    }
                }
            }
            None => {
                // A limit that charges denied requests also charges cancelled ones.
                let returns = |part: &ReservedPart| part.charge.on != ChargeOn::Always;
                reservation.track_changes(&mut self.changes, |reservation| {
                    reservation.refund_parts(returns, payments, clock)
                });
                for hold in &reservation.holds {
                    hold.close(0, payments, clock.now());
                }
                for reserved in &mut reservation.amounts {
                    reserved.amount = 0;
                }
            }
        }
        reservation.release_permit(payments.pinned, clock);

        // An expired reservation is already in `counts.expired`.
        if reservation.has_expired {
            let receipt = reservation.receipt(ReservationState::Expired, clock.now());
            return Ok(Receipt { paid, ..receipt });
        }
        match used {
            Some(_) => self.counts.settled += 1,
            None => self.counts.cancelled += 1,
        }
        Ok(Receipt { paid, ..reservation.receipt(ReservationState::Closed, clock.now()) })
    }

    /// Returns whether a reservation is due to expire or to be removed.
    pub fn is_due(&self, now: Timestamp) -> bool {
        self.by_time.first().is_some_and(|(due_at, _)| *due_at <= now)
    }

    /// Expires reservations whose lease has ended, and removes those that can no longer be settled.
    /// Handles at most `EXPIRIES_MAX` per call.
    pub(crate) fn expire<F: FnMut() -> Now>(
        &mut self,
        payments: &mut Payments<'_>,
        clock: &mut DecisionClock<F>,
    ) {
        self.changes.clear();
        for _ in 0..EXPIRIES_MAX {
            let first = self.by_time.first().filter(|(due_at, _)| *due_at <= clock.now().time);
            let Some(mut due) = first.map(|(_, id)| *id).and_then(|id| self.remove(id)) else {
                return;
            };
            due.lock_customers(payments);
            if due.has_expired {
                // No late settlement can arrive any more, so the reservation is not reinserted.
                if payments.ledger.rules_version() >= rules::HOLDS {
                    due.end_unsettled(payments, clock.refresh());
                }
                continue;
            }

            let expired = Arc::make_mut(&mut due);
            let returns = |part: &ReservedPart| part.terms.unsettled == UnsettledAction::Returned;
            expired.track_changes(&mut self.changes, |expired| {
                expired.refund_parts(returns, payments, clock)
            });
            for hold in &expired.holds {
                if hold.terms.unsettled == UnsettledAction::Returned {
                    hold.resize(0, payments);
                }
            }
            expired.release_permit(payments.pinned, clock);

            expired.has_expired = true;
            expired.due_at = expired.due_at.after(LATE_SETTLEMENT_MAX);
            self.counts.expired += 1;
            self.insert(due);
        }
    }

    /// Records that an operator has set these counters. They no longer contain the reserved units,
    /// so existing reservations refund nothing to them.
    pub fn record_counters_set(&mut self, charges: &[Charge]) {
        for charge in charges {
            self.all.record_counter_set(charge.key);
        }
    }

    /// Records that an operator has set the clock. Fixed and calendar windows have moved, so
    /// earlier charges in them are no longer refundable.
    pub fn record_clock_set(&mut self) {
        self.all.record_clock_set();
    }

    /// Returns the units that open reservations have charged to the counter. Holds are not
    /// included.
    pub fn reserved(&self, key: Key) -> u64 {
        self.all.reserved(key)
    }

    /// Returns a snapshot if any reservation has charged a split chain or a balance under the rules
    /// in `legacy.rs`.
    pub fn snapshot_if_drawing_on_grants(&self) -> Option<SavedReservations> {
        (self.all.sums.with_payments > 0).then(|| self.snapshot())
    }

    /// Returns the reservation, whether open or expired.
    pub fn find(&self, id: ReservationId) -> Option<&Reservation> {
        self.all.find(id)
    }

    /// Returns whether any hold includes the counter.
    pub fn is_held(&self, key: Key) -> bool {
        self.all.is_held(key)
    }

    pub fn counts(&self) -> ReservationCounts {
        ReservationCounts {
            open: self.all.sums.open,
            records: self.all.sums.records,
            ..self.counts
        }
    }

    /// Returns an upper bound on memory use, which is the same on all platforms.
    pub fn bytes(&self) -> u64 {
        self.all.bytes()
    }

    /// Returns how much a new reservation adds to [`Self::bytes`], excluding any new pages.
    pub const fn bytes_of_new(amounts: usize, parts: usize) -> u64 {
        saved::bytes_with(amounts, parts) as u64
    }

    /// Returns the number of reservations, open or expired.
    pub fn retained_count(&self) -> u64 {
        self.all.sums.retained
    }

    /// Returns a copy-on-write snapshot.
    pub fn snapshot(&self) -> SavedReservations {
        self.all.clone()
    }

    /// Takes the reservations of `other`, but keeps the statistics. Returns the old state.
    pub fn replace(&mut self, other: Self) -> Self {
        core::mem::replace(self, Self { counts: self.counts, ..other })
    }

    /// Returns a checksum for comparing replicas, or 0 if there are no reservations.
    pub fn hash(&self) -> u64 {
        self.all.sums.hash
    }

    /// Returns the limits that any retained reservation refers to.
    pub fn limits(&self) -> impl Iterator<Item = LimitId> {
        self.all.limits()
    }

    fn insert(&mut self, new: Arc<Reservation>) {
        self.remove(new.id);
        self.by_time.insert((new.due_at, new.id));
        self.all.insert(new);
    }

    fn remove(&mut self, id: ReservationId) -> Option<Arc<Reservation>> {
        let old = self.all.remove(id)?;
        let was_indexed = self.by_time.remove(&(old.due_at, id));
        debug_assert!(was_indexed, "each reservation is indexed by the time when it is due");
        Some(old)
    }
}

fn new_parts(charges: &[Charge], terms: &[ReservationTerms]) -> impl Iterator<Item = ReservedPart> {
    charges.iter().zip(terms).map(|(charge, terms)| ReservedPart::new(charge, terms.clone()))
}

/// Denies an estimate of 0 where nothing could pay for its settlement. A payment must have one free
/// unit, and so must a blocked limit whose requested cost is not 0. The unit is not charged.
fn require_one_unit(charges: &mut [Charge], requested: &[Charge], parts: &[&mut ReservedPart]) {
    for ((charge, requested), part) in charges.iter_mut().zip(requested).zip(parts) {
        let is_blocked = matches!(charge.quota, Quota::Blocked(_)) && requested.cost > 0;
        if part.terms.unit_cost > 0 && (charge.is_payment() || is_blocked) {
            charge.cost = charge.cost.max(1);
        }
    }
}

fn unknown_receipt(id: ReservationId) -> Receipt {
    let state = ReservationState::Unknown;
    Receipt { id, state, granted: Vec::new(), expires_after: Nanos::ZERO, paid: Vec::new() }
}
