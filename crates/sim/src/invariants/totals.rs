//! Invariant: usage totals equal what the log has charged, day by day. A final total never changes
//! its units or loses a gap.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use tollkeeper_engine::batch::{AppliedBatch, Command, CommandBatch, Outcome};
use tollkeeper_engine::billing::totals::{Customer, Window, page_of, to_epoch_secs};
use tollkeeper_engine::billing::totals_store::Totals;
use tollkeeper_engine::charge::{Amend, Charge, LimitId};
use tollkeeper_engine::decision::{Reading, Verdict};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::reservation::{ReservationId, Step};
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Now, Timestamp, UtcTime};

const DAY: u32 = 86_400;

/// Units by day since the Unix epoch.
pub(in super::super) type Days = BTreeMap<u32, i64>;

#[derive(Debug)]
pub(in super::super) struct TotalsViolation(pub(in super::super) String);

/// A reference model of the totals, which follows the log.
#[derive(Default)]
pub(in super::super) struct TotalsModel {
    /// The log index and position of the last batch seen. Every node reports each batch, and only
    /// the first report counts.
    last_position: (u64, u32),
    keys: BTreeMap<Key, Days>,
    /// The day of each entry, for refunds that name the timestamp of their charge.
    days: BTreeMap<Timestamp, u32>,
    /// The key, day and estimate of each open reservation.
    reserved: BTreeMap<ReservationId, (Key, u32, i64)>,
    /// The units of each total when it was first final, and whether it was free of gaps.
    final_totals: BTreeMap<(Key, u32), (i64, bool)>,
    /// How many charges went to a day that had already ended.
    pub(in super::super) late_charges: u64,
    /// Requests to the limit `fast`, which has quota shares.
    pub(in super::super) fast_requested: i64,
    /// The requests to `fast` that are known to have been allowed.
    pub(in super::super) fast_allowed: i64,
}

fn day_number(time: UtcTime) -> u32 {
    to_epoch_secs(time) / DAY
}

/// Returns the day for which a charge was resolved.
///
/// On a node whose clock is ahead, this can be later than the day of the leader's timestamp, or of
/// the node's own local decision after a clock correction. The charge then counts for the later
/// day.
fn resolved_day(charge: &Charge) -> u32 {
    Window::resolved_for(charge).unwrap().opens_at / DAY
}

/// Returns a customer's non-zero totals. Pending corrections appear under day `u32::MAX`.
pub(in super::super) fn totals_by_day(totals: &Totals, key: Key) -> Days {
    let page = totals.page(page_of(key)).unwrap_or_default();
    let Some(customer) = page.get(&key) else { return Days::new() };
    let days = customer.totals.iter().map(|total| (total.window.opens_at / DAY, total.units));
    days.chain([(u32::MAX, customer.pending_corrections)])
        .filter(|(_, units)| *units != 0)
        .collect()
}

impl TotalsModel {
    fn add(&mut self, key: Key, day: u32, units: i64, now: UtcTime) {
        if units == 0 {
            return;
        }
        let (days, today) = (self.keys.entry(key).or_default(), day_number(now));
        self.late_charges += u64::from(day < today);
        *days.entry(day).or_default() += units;
    }

    /// Adds `units` to `day`, or to the current day if `day` is closed.
    fn add_correction(&mut self, charge: &Charge, day: u32, units: i64, now: UtcTime) {
        let is_closed = to_epoch_secs(now) >= (day + 1) * DAY + 13 * 3600;
        let today = day_number(now).max(resolved_day(charge));
        self.add(charge.key, if is_closed { today } else { day }, units, now);
    }

    pub(in super::super) fn on_applied(
        &mut self,
        batch: &CommandBatch,
        applied: &AppliedBatch,
        is_kept: impl Fn(LimitId) -> bool,
        has_total: impl Fn(Key, u32) -> bool,
    ) {
        let (place, outcomes) = ((applied.index, applied.position), &applied.outcomes);
        if place <= self.last_position {
            return;
        }
        let (now, today) = (outcomes.now.calendar(), day_number(outcomes.now.calendar()));
        self.last_position = place;
        self.days.insert(outcomes.now.time, today);
        for (place, (command, operands)) in batch.iter().enumerate() {
            // `chains.rs` checks that the right link pays.
            let is_on_standby =
                |at| outcomes.readings(place).get(at).is_some_and(Reading::is_on_standby);
            let charges = operands.charges.iter().enumerate();
            let is_correction = matches!(
                command,
                Command::Amend { amend: Amend::Late(_) | Amend::Refund { .. }, .. }
            );
            let mut kept = charges
                .filter(|(at, charge)| {
                    (is_kept(charge.limit) || is_correction) && !is_on_standby(*at)
                })
                .map(|(_, charge)| charge);
            if let (Some(step), Some(receipt)) = (operands.step, outcomes.receipt(place)) {
                let is_new = matches!(outcomes.list[place], Outcome::Decided(_));
                self.on_reservation_step(step, receipt.id, kept.next().filter(|_| is_new), now);
                continue;
            }
            for charge in kept {
                let (cost, today) = (charge.cost as i64, today.max(resolved_day(charge)));
                let (day, units) = match (command, outcomes.list[place]) {
                    (Command::Check { .. }, Outcome::Decided(decision)) => {
                        (today, if decision.verdict == Verdict::Allow { cost } else { 0 })
                    }
                    (Command::ShareHolder { .. }, Outcome::Accepted) => {
                        (resolved_day(charge), cost)
                    }
                    (Command::Amend { amend, .. }, Outcome::Amended(_)) => match amend {
                        Amend::Add(units) => (today, units as i64),
                        Amend::Late(admitted) => {
                            (day_number(admitted.calendar).max(resolved_day(charge)), cost)
                        }
                        Amend::Refund { units, charged_second: Some(second), .. } => {
                            (second.get() / DAY, -(units as i64))
                        }
                        Amend::Refund { units, charged_at, .. } => {
                            (self.days[&charged_at], -(units as i64))
                        }
                        _ => continue,
                    },
                    _ => continue,
                };
                // A limit that has lost its `keep` still accepts corrections to its existing
                // totals.
                if is_kept(charge.limit) || has_total(charge.key, day * DAY) {
                    self.add_correction(charge, day, units, now);
                }
            }
        }
    }

    /// Applies one step of a reservation. `charge` is `Some` if the step created the reservation.
    fn on_reservation_step(
        &mut self,
        step: &Step,
        id: ReservationId,
        charge: Option<&Charge>,
        now: UtcTime,
    ) {
        let used = match (step, charge) {
            (Step::Reserve { amounts, .. }, Some(charge)) => {
                let (estimate, today) =
                    (amounts[0].amount as i64, day_number(now).max(resolved_day(charge)));
                self.reserved.insert(id, (charge.key, today, estimate));
                // `add` ignores 0 units, but an estimate of 0 must open a total too.
                self.add(charge.key, today, estimate + 1, now);
                return self.add(charge.key, today, -1, now);
            }
            (Step::Settle { amounts, .. }, _) => amounts[0].amount as i64,
            (Step::Cancel(_), _) => 0,
            _ => return,
        };
        if let Some((key, day, estimate)) = self.reserved.remove(&id) {
            self.add(key, day, used - estimate, now);
        }
    }

    /// Checks that no final total has changed, except by gaining a gap.
    pub(in super::super) fn check_final_totals(
        &mut self,
        state: &State,
        now: Now,
    ) -> Result<(), TotalsViolation> {
        let finality = LazyCell::new(|| state.finality(now));
        for key in self.keys.keys() {
            let Some(customer) = state.totals().with_customer(*key, Customer::clone) else {
                continue;
            };
            let series = &finality.head.series[&customer.series];
            for total in
                customer.totals.iter().filter(|total| finality.is_final(series, *key, total.window))
            {
                let row = (total.units, customer.gaps(total.window, series).is_empty());
                let first = *self.final_totals.entry((*key, total.window.opens_at)).or_insert(row);
                if first != row && first != (total.units, true) {
                    return Err(TotalsViolation(format!(
                        "{total:?} was final as {first:?}, and is {row:?}"
                    )));
                }
            }
        }
        Ok(())
    }

    pub(in super::super) fn final_count(&self) -> u64 {
        self.final_totals.len() as u64
    }

    /// Compares the model with the totals of a node that has applied the whole log.
    pub(in super::super) fn check(&self, totals: &Totals) -> Result<(), TotalsViolation> {
        for (key, days) in &self.keys {
            let (mut charged, kept) = (days.clone(), totals_by_day(totals, *key));
            charged.retain(|_, units| *units != 0);
            if kept != charged {
                return Err(TotalsViolation(format!(
                    "the log has charged {charged:?}, but the totals are {kept:?}"
                )));
            }
        }
        match totals.snapshot().customers().find(|(key, _)| {
            !self.keys.contains_key(key) && !totals_by_day(totals, *key).is_empty()
        }) {
            Some((_, customer)) => {
                Err(TotalsViolation(format!("the log has not charged {customer:?}")))
            }
            None => Ok(()),
        }
    }
}
