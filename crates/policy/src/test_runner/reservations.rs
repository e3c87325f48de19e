//! Tracks a test's reservations by name.
//!
//! The engine identifies a reservation by an id, which the author of a test cannot know. One step
//! therefore reserves under a name, and later steps use that name to extend, settle or cancel.

use std::collections::HashMap;

use tollkeeper_engine::batch::{Command, CommandDetails, Operands, Outcome};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::reservation::{Amount, Meter, Receipt, ReservationState, Step};
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::Now;

use crate::compiled_test::ReservationStep;
use crate::runtime::handle::Handle;
use crate::text::document::ReservationOp;

use super::error::StepError;

#[derive(Default)]
pub(super) struct NamedReservations {
    /// The latest receipt of each reservation.
    receipts: HashMap<String, Receipt>,
}

impl NamedReservations {
    /// Applies `step`, and replaces the receipt that is stored under `name`.
    pub(super) fn apply(
        &mut self,
        name: &str,
        step: &Step,
        charges: &[Charge],
        state: &State,
        now: Now,
        details: &mut CommandDetails,
    ) -> Result<Outcome, StepError<'static>> {
        self.receipts.remove(name);
        let command = Command::Reservation { charges: charges.len() as u16, id: None };
        let operands = Operands { charges, step: Some(step), payload: &[] };

        match (state.apply_at(command, operands, now, details), details.receipt.take()) {
            (Outcome::Refused(refusal), _) => Err(StepError::RefusedRequest(refusal)),
            (_, Some(Receipt { state: ReservationState::Unknown, .. })) => {
                Err(StepError::EndedReservation(name.to_owned()))
            }
            (outcome, receipt) => {
                self.receipts.extend(receipt.map(|receipt| (name.to_owned(), receipt)));
                Ok(outcome)
            }
        }
    }

    /// Extends, settles or cancels a reservation.
    pub(super) fn follow_up(
        &mut self,
        step: &ReservationStep,
        handle: &Handle,
        state: &State,
        now: Now,
    ) -> Result<Outcome, StepError<'static>> {
        let ReservationStep { verb: reservation_op, name, costs, at_least, .. } = step;
        let id =
            self.receipts.get(name).ok_or_else(|| StepError::UnknownReservation(name.clone()))?.id;

        let amounts = handle.meters().iter().enumerate().filter_map(|(index, meter)| {
            let meter = Meter::from_name(meter.as_bytes());
            let amount = costs[index]?;
            Some(Amount { meter, amount, at_least: at_least[index].unwrap_or(amount) })
        });

        let step = match reservation_op {
            ReservationOp::Settle => Step::Settle { id, amounts: amounts.collect() },
            ReservationOp::Cancel => Step::Cancel(id),
            _ => Step::Prolong { id, totals: amounts.collect(), lease: None },
        };
        self.apply(name, &step, &[], state, now, &mut CommandDetails::default())
    }

    /// Returns the amount of `meter` in the latest receipt, or 0 if there is no receipt.
    pub(super) fn granted(&self, name: &str, meter: &str) -> u64 {
        self.receipts
            .get(name)
            .map_or(0, |receipt| receipt.amount(Meter::from_name(meter.as_bytes())))
    }
}
