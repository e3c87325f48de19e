//! Executes a test's checks, reports and adjustments: resolves each one, and applies it directly to
//! the engine's state.

use tollkeeper_engine::batch::{Command, CommandDetails, Operands, Outcome};
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Verdict};
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::Now;

use crate::compiled_test::{AdjustStep, ReservationStep};
use crate::runtime::charge::Context;
use crate::runtime::handle::Handle;
use crate::runtime::render::{RenderedReply, Requester};
use crate::runtime::request::Request;
use crate::runtime::resolved::{ResolveError, Resolved};
use crate::runtime::resolving::amendment::Amendment;
use crate::runtime::resolving::call::{Action, Call, ResolvedCheck, Waiting};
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
        call: Call<'_>,
        context: &Context<'_>,
    ) -> Result<Resolved, ResolveError> {
        self.charges.clear();
        self.limits.clear();
        self.details.readings.clear();
        let Self { scratch, charges, limits, .. } = self;
        Ok(handle.resolve(call, context, scratch, charges, limits)?.resolved)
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

        let action = match &mut reservation {
            Some((_, step, _)) => Action::Reserve(step),
            None => Action::Check(Waiting::ANY_DELAY),
        };
        let resolved = match self.resolve(handle, Call::new(*request, action), at.context) {
            Ok(resolved) => resolved,
            Err(error @ ResolveError::BadAttribute { .. }) => {
                let decision = Decision::plain(Verdict::Deny, None, at.now);
                return Ok(DecidedRequest { resolved: Err(error), decision });
            }
            Err(error) => return Err(StepError::UnresolvedRequest { error, handle }),
        };

        let Self { scratch, charges, limits, details, .. } = self;
        let outcome = match (handle.rules.decision(&resolved, at.now), reservation) {
            (Some(decision), _) => Outcome::Decided(decision),
            (None, Some((name, step, reservations))) => {
                reservations.apply(name, &step, charges, at.state, at.now, details)?
            }
            (None, None) => at.apply(None, charges, details).map_err(StepError::RefusedRequest)?,
        };

        let Outcome::Decided(mut decision) = outcome else { return Err(StepError::Undecided) };
        let check = ResolvedCheck {
            resolved: &resolved,
            charges,
            limits,
            with_request: &|_, visit| visit(request),
        };
        handle.finish(check, at.context, scratch, &mut decision, &mut details.readings);
        Ok(DecidedRequest { resolved: Ok(resolved), decision })
    }

    pub(super) fn report<'h>(
        &mut self,
        handle: &'h Handle,
        request: &Request<'_>,
        at: &StepContext<'_>,
    ) -> Result<(), StepError<'h>> {
        let call = Call::new(*request, Action::Amend(Amendment::REPORT));
        self.resolve(handle, call, at.context)
            .map_err(|error| StepError::UnresolvedReport { error, handle })?;
        at.apply(Some(Amend::AddCost), &self.charges, &mut self.details)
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
        let mut named =
            (0..handle.limits.len() as u16).filter(|at| is_limit_named(handle, *at, &step.limit));
        let first = named.next().ok_or(StepError::NoCounter)?;
        let windows = Some(first..named.next_back().unwrap_or(first) + 1);
        let amendment =
            Amendment { amend: step.amend, windows, is_single_limit: step.is_single_limit };
        let call = Call::new(Request { costs: &[], ..*request }, Action::Amend(amendment));
        self.resolve(handle, call, at.context)
            .map_err(|error| StepError::UnresolvedRequest { error, handle })?;

        let outcome = at.apply(Some(step.amend), &self.charges, &mut self.details);
        match outcome.map_err(StepError::RefusedAmendment)? {
            Outcome::Amended(0) => Err(StepError::NoCounter),
            _ => Ok(()),
        }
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
