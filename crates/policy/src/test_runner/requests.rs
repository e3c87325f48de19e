//! Executes a test's checks, reports and adjustments: resolves each one, and applies it directly to
//! the engine's state.

use tollkeeper_engine::batch::{Command, CommandDetails, Operands, Outcome};
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Verdict};
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::Now;

use crate::compiled_test::{AdjustStep, ReservationStep};
use crate::runtime::charge::Context;
use crate::runtime::handle::Handle;
use crate::runtime::render::{RenderedReply, Requester};
use crate::runtime::request::Request;
use crate::runtime::resolved::{ResolveError, Resolved};
use crate::runtime::scratch::Scratch;

use super::error::StepError;
use super::reservations::NamedReservations;

/// Reusable buffers, which hold the results of the most recent request.
#[derive(Default)]
pub(super) struct Buffers {
    scratch: Scratch,
    charges: Vec<Charge>,
    /// The index in the handle of each charge's limit.
    pub(super) limits: Vec<u16>,
    pub(super) details: CommandDetails,
    pub(super) rendered: RenderedReply,
}

pub(super) struct StepContext<'a> {
    pub(super) state: &'a State,
    pub(super) context: &'a Context<'a>,
    pub(super) now: Now,
}

impl StepContext<'_> {
    /// Applies `charges` as an amendment, or as a check if `amend` is `None`.
    fn apply(
        &self,
        amend: Option<Amend>,
        charges: &[Charge],
        details: &mut CommandDetails,
    ) -> Result<Outcome, Refusal> {
        let operands = Operands { charges, ..Operands::default() };
        let charges = charges.len() as u16;
        let command = match amend {
            None => Command::Check { charges, id: None },
            Some(amend) => Command::Amend { charges, amend, id: None },
        };

        match self.state.apply_at(command, operands, self.now, details) {
            Outcome::Refused(refusal) => Err(refusal),
            outcome => Ok(outcome),
        }
    }
}

pub(super) struct DecidedRequest {
    /// An error if the request was denied because of an unusable attribute.
    pub(super) resolved: Result<Resolved, ResolveError>,
    pub(super) decision: Decision,
}

impl Buffers {
    fn resolve(
        &mut self,
        handle: &Handle,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Result<Resolved, ResolveError> {
        self.charges.clear();
        self.limits.clear();
        self.details.readings.clear();
        let Self { scratch, charges, limits, .. } = self;
        handle.resolve(request, context, scratch, charges, limits)
    }

    /// Resolves and decides a check, or a reservation if `reserves` is given.
    pub(super) fn decide<'h>(
        &mut self,
        handle: &'h Handle,
        request: &Request<'_>,
        reserves: Option<(&ReservationStep, &mut NamedReservations)>,
        at: &StepContext<'_>,
    ) -> Result<DecidedRequest, StepError<'h>> {
        let mut costs = Vec::new();
        let mut reservation = None;
        if let Some((ReservationStep { name, at_least, .. }, reservations)) = reserves {
            // `begin_reservation` caps each minimum at the amount, so `u64::MAX` requires the full
            // amount.
            let at_least: Vec<u64> =
                at_least.iter().map(|amount| amount.unwrap_or(u64::MAX)).collect();
            let step;
            (step, costs) = handle.meters.begin_reservation(request.costs, &at_least, None);
            reservation = Some((name, step, reservations));
        }
        let request =
            if reservation.is_some() { &Request { costs: &costs, ..*request } } else { request };

        let resolved = match self.resolve(handle, request, at.context) {
            Ok(resolved) => resolved,
            Err(error @ ResolveError::BadAttribute { .. }) => {
                let decision = Decision::plain(Verdict::Deny, None, at.now);
                return Ok(DecidedRequest { resolved: Err(error), decision });
            }
            Err(error) => return Err(StepError::UnresolvedRequest { error, handle }),
        };

        let outcome = match (handle.rules.decision(&resolved, at.now), reservation) {
            (Some(decision), _) => Outcome::Decided(decision),
            (None, Some((name, mut step, reservations))) => {
                let price_at = |position: usize, charge: &Charge| {
                    handle.price(self.limits[position], charge, request, at.context)
                };
                handle.limits.complete_reservation(
                    &mut step,
                    &mut self.charges,
                    &self.limits,
                    price_at,
                );
                reservations.apply(
                    name,
                    &step,
                    &self.charges,
                    at.state,
                    at.now,
                    &mut self.details,
                )?
            }
            (None, None) => {
                handle.limits.apply_delays(MaxDelay::MAX, &mut self.charges, &self.limits);
                at.apply(None, &self.charges, &mut self.details)
                    .map_err(StepError::RefusedRequest)?
            }
        };

        let Outcome::Decided(mut decision) = outcome else { return Err(StepError::Undecided) };
        if resolved.has_zero_cost {
            handle.limits.mark_zero_cost_allowed(
                &self.limits,
                &mut decision,
                &mut self.details.readings,
            );
        }
        Ok(DecidedRequest { resolved: Ok(resolved), decision })
    }

    pub(super) fn report<'h>(
        &mut self,
        handle: &'h Handle,
        request: &Request<'_>,
        at: &StepContext<'_>,
    ) -> Result<(), StepError<'h>> {
        let Self { scratch, charges, limits, details, .. } = self;
        charges.clear();
        limits.clear();
        handle
            .resolve_report(None, request, at.context, scratch, charges, limits)
            .map_err(|error| StepError::UnresolvedReport { error, handle })?;
        at.apply(Some(Amend::AddCost), charges, details)
            .map(drop)
            .map_err(StepError::RefusedAmendment)
    }

    pub(super) fn adjust<'h>(
        &mut self,
        handle: &'h Handle,
        request: &Request<'_>,
        at: &StepContext<'_>,
        step: &AdjustStep,
    ) -> Result<(), StepError<'h>> {
        let charges = if step.is_single_limit {
            self.charges_for_single_limit(handle, request, at.context, &step.limit)
        } else {
            self.charges_with_fallbacks(handle, request, at.context, &step.limit)
        };
        let charges = charges.map_err(|error| StepError::UnresolvedRequest { error, handle })?;

        let outcome = at.apply(Some(step.amend), &charges, &mut self.details);
        match outcome.map_err(StepError::RefusedAmendment)? {
            Outcome::Amended(0) => Err(StepError::NoCounter),
            _ => Ok(()),
        }
    }

    /// Returns the request's charges for `limit`, and for the limits after it in a split chain. In
    /// such a [chain](tollkeeper_engine::chain), each limit (*link*) pays what it can of a cost.
    fn charges_with_fallbacks(
        &mut self,
        handle: &Handle,
        request: &Request<'_>,
        context: &Context<'_>,
        limit: &str,
    ) -> Result<Vec<Charge>, ResolveError> {
        self.resolve(handle, request, context)?;
        let named: Vec<u16> = self
            .limits
            .iter()
            .copied()
            .filter(|index| is_limit_named(handle, *index, limit))
            .collect();
        let reached = self.charges.iter().zip(&self.limits).filter(|(_, index)| {
            let link = &handle.limits()[usize::from(**index)];
            let is_later_in_chain = link.chain.is_split && handle.limits.reaches(&named, link);
            named.contains(*index) || is_later_in_chain
        });
        Ok(reached.map(|(charge, _)| *charge).collect())
    }

    /// Returns the charges for `limit` alone, even if it is blocked or the request's chain ends
    /// before it.
    fn charges_for_single_limit(
        &mut self,
        handle: &Handle,
        request: &Request<'_>,
        context: &Context<'_>,
        limit: &str,
    ) -> Result<Vec<Charge>, ResolveError> {
        let Self { scratch, charges, limits, .. } = self;
        charges.clear();
        limits.clear();
        let indexes = 0..handle.limits().len() as u16;
        let named: Vec<u16> =
            indexes.filter(|index| is_limit_named(handle, *index, limit)).collect();
        handle.resolve_named(&named, request, context, scratch, charges, limits)?;

        let mut limit_charges = Vec::new();
        for (charge, index) in charges.iter().zip(&*limits) {
            if !named.contains(index) {
                continue;
            }
            let mut quota = charge.quota;
            // A blocked quota has no window. If the limit keeps totals, substitute a quota that
            // counts in the current window and never denies.
            if let Quota::Blocked(_) = quota {
                let link = &handle.limits()[usize::from(*index)];
                quota = handle.counting_quota(link, request, context, scratch).unwrap_or(quota);
            }
            limit_charges.push(Charge { quota, ..*charge });
        }
        Ok(limit_charges)
    }

    /// Returns the units that `limit` had left after the most recent request, or `None` if the
    /// limit did not apply.
    pub(super) fn remaining(&self, handle: &Handle, limit: &str) -> Option<u64> {
        let position =
            self.limits.iter().position(|index| is_limit_named(handle, *index, limit))?;
        self.details.readings.get(position).map(Reading::remaining)
    }

    pub(super) fn render(
        &mut self,
        handle: &Handle,
        requester: Requester<'_>,
        sent: &DecidedRequest,
    ) {
        let DecidedRequest { resolved, decision } = sent;
        let Self { limits, details: CommandDetails { readings, .. }, rendered, .. } = self;
        match resolved {
            Ok(resolved) => {
                handle.render(resolved, limits, requester, decision, readings, rendered)
            }
            Err(_) => handle.render_bad_request(requester.request, requester.identities, rendered),
        }
    }
}

fn is_limit_named(handle: &Handle, index: u16, name: &str) -> bool {
    handle.limits().get(usize::from(index)).is_some_and(|limit| limit.is_named(name))
}
