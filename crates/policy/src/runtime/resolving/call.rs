//! The two functions on either side of the engine: [`Handle::resolve`] turns a call into charges,
//! and [`Handle::finish`] turns the engine's decision into the caller's result.
//!
//! The server, `policy test`, `replay` and `explain` must give the same result for the same call,
//! so they all use this pair, and keep no rule of their own.
//!
//! Two more functions serve only the server. [`Handle::resolve_check`] is the most common case of
//! `resolve`, inlined into the loop over a batch. [`Handle::join`] makes one check of several
//! resolved requests, such as the descriptors of an Envoy call.

use core::hint::cold_path;

use tollkeeper_engine::chain;
use tollkeeper_engine::charge::{Amend, Charge, ChargeOn};
use tollkeeper_engine::decision::{Decision, Reading};
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::reservation::Step;
use tollkeeper_engine::time::Nanos;
use tollkeeper_engine::timed_block;

use crate::runtime::attributes::request::{Request, RequestPart};
use crate::runtime::attributes::resolved::{ResolveError, Resolved};
use crate::runtime::handle::Handle;
use crate::runtime::limit::charge::Context;
use crate::runtime::limit::scratch::Scratch;

use super::amendment::{Amendment, Selection};
use super::request_rate::{RequestRate, unify_quotas};
use super::resolve::SkippedLimit;

/// A request, and what its caller asks for. The request's
/// [attributes](crate::Slots::with_attributes) must already be extracted.
pub struct Call<'a> {
    pub part: RequestPart<'a>,
    pub rate: Option<RequestRate>,
    pub action: Action<'a>,
}

impl<'a> Call<'a> {
    /// Returns a call on all limits that apply, at the policy's rates.
    pub fn new(request: Request<'a>, action: Action<'a>) -> Self {
        Self { part: RequestPart { request, limits: None }, rate: None, action }
    }
}

pub enum Action<'a> {
    /// A check or a peek.
    Check(Waiting),
    /// A new reservation. The step and the request's costs come from
    /// [`Meters::begin_reservation`](crate::Meters::begin_reservation), and resolving completes the
    /// step.
    Reserve(&'a mut Step),
    Amend(Amendment),
}

/// How a check may wait for the limits that have a `delay`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Waiting {
    /// The longest delay that the caller accepts from a bucket, instead of a denial.
    pub max_delay: Nanos,
    /// Whether another attempt follows if the check lacks a permit that it may wait for. Costs with
    /// `charge = "always"` are then charged only if this attempt is allowed.
    pub defers_always_costs: bool,
    /// Whether an earlier attempt has charged the retroactive costs. This attempt still needs a
    /// free unit on those limits.
    pub omits_retroactive_costs: bool,
}

impl Waiting {
    /// The only attempt of a caller that cannot wait.
    pub const NONE: Self =
        Self { max_delay: Nanos::ZERO, defers_always_costs: false, omits_retroactive_costs: false };

    /// The only attempt of a caller that accepts any delay.
    pub const ANY_DELAY: Self = Self { max_delay: MaxDelay::MAX, ..Self::NONE };
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedCall {
    pub resolved: Resolved,
    /// Empty unless the call is a report.
    pub skipped: Vec<SkippedLimit>,
}

/// A callback that lends the request behind the charge at a given position to a visitor.
pub type WithRequest<'a> = &'a dyn Fn(usize, &mut dyn FnMut(&Request<'_>));

/// A check or a reservation, with the buffers that it was resolved into.
#[derive(Clone, Copy)]
pub struct ResolvedCheck<'a> {
    pub resolved: &'a Resolved,
    pub charges: &'a [Charge],
    pub limits: &'a [u16],
    pub with_request: WithRequest<'a>,
}

impl Handle {
    /// Appends the charges of `call` to `charges`, and the index of each charge's limit to `limits`.
    /// Appends nothing on error, or if a [rule](Resolved::rule) decides the request.
    pub fn resolve(
        &self,
        Call { part, rate, action }: Call<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<ResolvedCall, ResolveError> {
        let links: Vec<u16>;
        let mut named = part.limits;
        if let Action::Amend(amendment) = &action
            && let Some(indexes) = amendment.named_links(self)
        {
            links = indexes.collect();
            named = Some(&links);
        }

        let request = &part.request;
        let mut skipped = Vec::new();
        let mut resolved = match (&action, named) {
            (Action::Amend(Amendment { amend: Amend::AddCost, .. }), _) => {
                let resolved;
                (resolved, skipped) =
                    self.resolve_report(named, request, context, scratch, charges, limits)?;
                resolved
            }
            (_, Some(named)) => {
                self.resolve_named(named, request, context, scratch, charges, limits)?
            }
            (_, None) => self.resolve_matching(request, context, scratch, charges, limits)?,
        };
        if let Some(rate) = rate {
            rate.apply(&mut charges[resolved.charges()]);
        }

        match action {
            Action::Check(waiting) => self.apply_waiting(waiting, &resolved, charges, limits),
            Action::Reserve(step) => {
                let (charges, limits) =
                    (&mut charges[resolved.charges()], &limits[resolved.limits()]);
                self.complete_reservation(step, request, context, charges, limits);
            }
            Action::Amend(amendment) => {
                Selection { handle: self, request, context, scratch, charges, limits }
                    .select(&amendment, named, &resolved)
                    .inspect_err(|_| resolved.discard(charges, limits))?;
                resolved.count = charges.len() - resolved.charges_at;
            }
        }
        Ok(ResolvedCall { resolved, skipped })
    }

    /// Like [`Self::resolve`], for a check of all limits that apply, at the policy's rates. `waiting`
    /// may be `None` for [`Waiting::NONE`].
    ///
    /// Builds the result in place, which saves copying it. `resolved` is unspecified after an error.
    #[inline(always)]
    pub fn resolve_check<'r>(
        &self,
        (request, waiting): (&Request<'_>, Option<&Waiting>),
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
        resolved: &'r mut Option<Resolved>,
    ) -> Result<&'r Resolved, ResolveError> {
        let resolved = self.resolve_into(request, context, scratch, charges, limits, resolved)?;
        if let Some(waiting) = waiting {
            cold_path();
            self.apply_waiting(*waiting, resolved, charges, limits);
        }
        Ok(resolved)
    }

    /// Makes one check of `parts`, which is charged all or nothing. The parts must have been resolved
    /// one after the other, with [`Waiting::NONE`]. Returns `None` if there are no parts.
    pub fn join(
        &self,
        parts: impl Iterator<Item = Resolved>,
        waiting: Waiting,
        charges: &mut [Charge],
        limits: &[u16],
    ) -> Option<Resolved> {
        let mut chains = 0;
        let joined = self.rules.join(parts.inspect(|part| {
            if self.limits.has_chains() {
                chains = chain::renumber(&mut charges[part.charges()], chains);
            }
        }))?;

        if joined.has_zero_cost {
            self.limits.merge_zero_cost(&mut charges[joined.charges()], &limits[joined.limits()]);
        }
        unify_quotas(&mut charges[joined.charges()]);
        self.apply_waiting(waiting, &joined, charges, limits);
        Some(joined)
    }

    /// Completes the engine's decision on `check` with what only the policy knows: the limits on
    /// which the request is free allow it, and a block among the overrides of
    /// `context` has a retry time if it ends. Idempotent.
    pub fn finish(
        &self,
        check: ResolvedCheck<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        decision: &mut Decision,
        readings: &mut [Reading],
    ) {
        let limits = &check.limits[check.resolved.limits()];
        if check.resolved.has_zero_cost {
            self.limits.mark_zero_cost_allowed(limits, decision, readings);
        }
        if context.overrides.is_some() {
            let charges = &check.charges[check.resolved.charges()];
            timed_block::add_retry_times(decision, charges, readings, &mut |position, reading| {
                let mut end = None;
                (check.with_request)(position, &mut |request| {
                    end = self.block_end(limits[position], reading.cost, request, context, scratch);
                });
                end
            });
        }
    }

    /// Sets when the charges of a check are applied, and how long each may be delayed.
    pub(in crate::runtime) fn apply_waiting(
        &self,
        waiting: Waiting,
        resolved: &Resolved,
        charges: &mut [Charge],
        limits: &[u16],
    ) {
        if waiting == Waiting::NONE {
            return;
        }

        let charges = &mut charges[resolved.charges()];
        let defers = waiting.defers_always_costs
            && charges.iter().any(|charge| self.permit_wait(charge).is_some());
        for (charge, index) in charges.iter_mut().zip(&limits[resolved.limits()]) {
            if let Some(delay) = self.limits[usize::from(*index)].charging.delay
                && waiting.max_delay != Nanos::ZERO
            {
                charge.on = ChargeOn::Delay(MaxDelay::new(delay.min(waiting.max_delay)));
            }
            if defers && charge.on == ChargeOn::Always {
                charge.on = ChargeOn::Allow;
            }
            if waiting.omits_retroactive_costs && charge.on.is_retroactive() {
                charge.cost = 0;
            }
        }
    }
}
