//! Items about reservations. A new reservation is a check with a [`Step`] attached. So it is
//! resolved, counted and answered like any other check.
//!
//! A *meter* is a kind of cost, such as tokens.
//!
//! - An *item* is one thing that a client asks for, such as a check (`check/request.rs`).
//! - A *reservation* charges an estimate, which is corrected later. A *step* begins, prolongs,
//!   settles or cancels one (`engine::reservation`).

use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::reservation::{Amount, METERS_MAX, Receipt, Step};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{Handle, Request};

use crate::Problem;

use super::{Intent, ItemStage, Operation, Requests};

impl Requests {
    /// Adds a check whose costs are estimates. `at_least` has, for each meter, the least that the
    /// client accepts. A meter without an entry there is granted whole or not at all.
    pub fn reserve(
        &mut self,
        handle: &Handle,
        request: &Request<'_>,
        at_least: &[u64],
        lease: Option<Nanos>,
        id: Option<RequestId>,
    ) -> usize {
        let (step, costs) = handle.begin_reservation(request.costs, at_least, lease);
        let intent = id.map_or(Intent::Charge, Intent::ChargeOnce);
        let index = self.check(handle, &Request { costs: &costs, ..*request }, intent);
        self.with_step(index, step)
    }

    /// Prolongs, settles or cancels a reservation.
    pub fn follow_up(&mut self, step: Step) -> usize {
        let index = self.push(Operation::FollowUp);
        if let Step::Prolong { totals: amounts, .. } | Step::Settle { amounts, .. } = &step
            && amounts.len() > METERS_MAX
        {
            // No reservation has this many meters, and no node could read the step from the log.
            let problem = Problem::Refused(Refusal::UnknownMeter);
            self.items[index].progress = ItemStage::Rejected(problem);
        }
        self.with_step(index, step)
    }

    /// The receipt of an item. `None` if it reserved nothing: it was denied, or no limit decided.
    #[inline]
    pub fn receipt(&self, index: usize) -> Option<&Receipt> {
        let ItemStage::Counted(outcome) = self.items.get(index)?.progress else { return None };
        self.outcomes.receipt(outcome)
    }

    /// The totals that an item asks for, if it prolongs a reservation.
    pub fn totals(&self, index: usize) -> &[Amount] {
        match self.items.get(index).and_then(|item| self.steps.get(item.step? as usize)) {
            Some(Step::Prolong { totals, .. }) => totals,
            _ => &[],
        }
    }

    fn with_step(&mut self, index: usize, step: Step) -> usize {
        self.items[index].step = Some(self.steps.len() as u32);
        self.steps.push(step);
        index
    }
}
