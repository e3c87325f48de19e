//! Invariant: in a fallback chain, only the first link with capacity pays, and an idempotent replay
//! names the same link.
//!
//! The model supports daily calendar limits and levels as links.

use std::collections::BTreeMap;

use tollkeeper_engine::batch::{AppliedBatch, CommandBatch, Outcome};
use tollkeeper_engine::billing::totals::{Window, to_epoch_secs};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Reading, Retry, Verdict};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::reservation::{ReservationId, Step};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Now;

const DAY: u32 = 86_400;

#[derive(Debug)]
pub(in super::super) struct ChainViolation(pub(in super::super) String);

/// A reference model of the chains' counters, which follows the log.
#[derive(Default)]
pub(in super::super) struct ChainModel {
    /// The log index and position of the last batch seen.
    last_position: (u64, u32),
    /// The day and the units used. A level stays at day 0.
    counters: BTreeMap<Key, (u32, u64)>,
    /// The index of the link that paid for each request.
    paying_links: BTreeMap<RequestId, usize>,
    /// The paying link's charge and day, for each open reservation.
    reserved: BTreeMap<ReservationId, (Charge, u32)>,
    /// How many requests a link other than the first has paid.
    pub(in super::super) fallbacks: u64,
}

impl ChainModel {
    /// Returns the counter for `charge`, after resetting it if a new day has begun.
    fn counter(&mut self, charge: &Charge, now: Now) -> &mut (u32, u64) {
        let opens_at = Window::resolved_for(charge)
            .map(|window| window.opens_at.max(to_epoch_secs(now.calendar())));
        let (day, counter) =
            (opens_at.unwrap_or(0) / DAY, self.counters.entry(charge.key).or_default());
        if counter.0 < day {
            *counter = (day, 0);
        }
        counter
    }

    /// Applies a batch to the model. If another node has already reported the batch, only checks
    /// the paying links.
    pub(in super::super) fn on_applied(
        &mut self,
        batch: &CommandBatch,
        applied: &AppliedBatch,
    ) -> Result<(), ChainViolation> {
        let (place, outcomes) = ((applied.index, applied.position), &applied.outcomes);
        let (is_new, now) = (place > self.last_position, outcomes.now);
        self.last_position = self.last_position.max(place);
        for (place, (command, operands)) in batch.iter().enumerate() {
            let (charges, readings) = (operands.charges, outcomes.readings(place));
            let is_chain =
                charges.first().is_some_and(|charge| charge.on.chain_position().is_some());
            let shown = readings.iter().position(|reading| !reading.is_on_standby());
            match (outcomes.list[place], operands.step, command.id().filter(|_| is_chain)) {
                (Outcome::Decided(decision), _, Some(id)) if is_new => {
                    let payer = self.decide(charges, readings, now)?;
                    if payer != shown.filter(|_| decision.verdict == Verdict::Allow) {
                        return Err(ChainViolation(format!(
                            "link {payer:?} had to pay, but {readings:?}"
                        )));
                    }
                    self.paying_links.extend(payer.map(|payer| (id, payer)));
                    if let (Some(payer), Some(receipt)) = (payer, outcomes.receipt(place)) {
                        let day = self.counter(&charges[payer], now).0;
                        self.reserved.insert(receipt.id, (charges[payer], day));
                    }
                }
                (Outcome::Decided(decision) | Outcome::Replayed(decision), _, Some(id))
                    if decision.verdict == Verdict::Allow
                        && self.paying_links.get(&id) != shown.as_ref() =>
                {
                    return Err(ChainViolation(format!(
                        "{id:?} names link {shown:?} the second time"
                    )));
                }
                (Outcome::ReservationUpdated, Some(Step::Cancel(id)), _) if is_new => {
                    self.settle(id, 0, now)
                }
                (Outcome::ReservationUpdated, Some(Step::Settle { id, amounts }), _) if is_new => {
                    self.settle(id, amounts[0].amount, now);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Decides a request in the model and compares the readings. Returns the paying link, or `None`
    /// for a denial.
    fn decide(
        &mut self,
        charges: &[Charge],
        readings: &[Reading],
        now: Now,
    ) -> Result<Option<usize>, ChainViolation> {
        let payer = charges
            .iter()
            .position(|charge| self.counter(charge, now).1 + charge.cost <= charge.quota.limit());
        if let Some(payer) = payer {
            self.counter(&charges[payer], now).1 += charges[payer].cost;
            self.fallbacks += u64::from(payer > 0);
        }
        for (charge, reading) in charges.iter().zip(readings) {
            let (day, used) = *self.counter(charge, now);
            let waits = payer.is_none() && !reading.is_on_standby();
            // The retry time is in wall time. After clocks move backwards, the calendar is paused
            // for most of the wait.
            let day_after = |span| to_epoch_secs(now.utc.after(span)) / DAY;
            let ends_the_day =
                matches!(reading.retry(), Retry::After(span) if day_after(span) == day + 1);
            if reading.fill.used() != Some(used) || waits && !ends_the_day {
                return Err(ChainViolation(format!(
                    "day {day} has {used} units, but at {now:?} {reading:?}"
                )));
            }
        }
        Ok(payer)
    }

    /// Returns the unused part of an estimate to its link, unless the day has ended.
    fn settle(&mut self, id: &ReservationId, used: u64, now: Now) {
        if let Some((charge, day)) = self.reserved.remove(id)
            && let counter = self.counter(&charge, now)
            && counter.0 == day
        {
            counter.1 -= charge.cost - used;
        }
    }
}
