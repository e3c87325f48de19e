//! Resolves an item into [charges](tollkeeper_engine::charge::Charge): the policy determines which
//! limits apply, which counter of each is used, and what the item costs.

use core::ops::Range;

use tollkeeper_engine::chain;
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{Context, Handle, Price, Request, ResolveError, Resolved, Scratch};

use crate::{CheckError, LoadedPolicy};

use super::amendment::Amendment;
use super::inputs::{Inputs, with_values};
use super::request_rate::unify_quotas;
use super::{ItemStage, Operation, Requests};

/// The policy and the pinned table that a batch of requests is resolved and decided against. A
/// concurrent policy change does not affect the batch.
#[derive(Clone, Copy)]
pub struct ServiceView<'a> {
    pub loaded: &'a LoadedPolicy,
    pub pinned: &'a Pinned<'a>,
}

impl Requests {
    /// Resolves the item at `index`. Does nothing for an item that came with its charges or has
    /// none.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid under the policy. The item also stores the error, so the
    /// caller may ignore it.
    pub fn resolve(
        &mut self,
        index: usize,
        view: ServiceView<'_>,
        scratch: &mut Scratch,
        now: impl FnOnce() -> Now,
    ) -> Result<(), CheckError> {
        let Some(item) = self.items.get(index) else { return Ok(()) };
        let (parts, limit) = match item.operation {
            Operation::Check { ref parts, .. } => (parts.clone(), None),
            Operation::Amend { part, limit, windows, .. } => {
                (part..part + 1, limit.map(|first| first..first.saturating_add(windows.into())))
            }
            _ => return Ok(()),
        };
        let number = self.inputs.parts.get(parts.start).map(|part| part.handle);
        let handle = number.and_then(|number| view.loaded.policy.handle(number));
        let Some(handle) = handle else {
            // Not expected: the frontend found the handle in this policy, or in one with the same
            // layout.
            let error = CheckError::StaleHandle(number.unwrap_or_default());
            self.items[index].stage = ItemStage::Rejected(error);
            return Err(error);
        };

        let calendar_time = self.calendar_time_for(handle, view.loaded, now);
        let from = self.charges.len();
        if let Some(limit) = limit.filter(|_| handle.limits().has_chains()) {
            Amendment::new(self, index).select_chain_limit(handle, limit);
        }
        let mut resolved =
            self.resolve_parts(handle, parts.clone(), view.loaded, calendar_time, scratch);
        if handle.limits().has_chains() {
            resolved = resolved.and_then(|found| Amendment::new(self, index).drop_fallbacks(found));
        }
        let resolved = resolved.map_err(CheckError::Resolve);

        let mut item = &mut self.items[index];
        item.charges = from..self.charges.len();
        if let Some(step) = item.step
            && let Ok(Some(found)) = &resolved
        {
            let context = view.loaded.context(calendar_time);
            self.complete_reservation(handle, step, parts, from, found, &context);
            item = &mut self.items[index];
        } else if item.max_delay != MaxDelay::NONE
            && let Operation::Check { .. } = item.operation
            && let Ok(Some(found)) = &resolved
        {
            let limits = &self.limits[found.limits()];
            handle.limits().apply_delays(
                item.max_delay.duration(),
                &mut self.charges[from..],
                limits,
            );
        }

        match (&mut item.operation, resolved) {
            (Operation::Check { resolved, .. }, Ok(found)) => *resolved = found,
            (Operation::Amend { .. }, Ok(Some(found))) => {
                let context = view.loaded.context(calendar_time);
                if let Err(error) = Amendment::new(self, index)
                    .restrict_to_named_limit(handle, found, &context, scratch)
                {
                    self.items[index].stage = ItemStage::Rejected(error);
                    return Err(error);
                }
            }
            (_, Ok(_)) => {}
            (_, Err(error)) => {
                item.stage = ItemStage::Rejected(error);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the time to resolve at. Reads the clock at most once for all items, and only if the
    /// result can depend on the time.
    #[inline(always)]
    fn calendar_time_for(
        &mut self,
        handle: &Handle,
        loaded: &LoadedPolicy,
        now: impl FnOnce() -> Now,
    ) -> Now {
        match self.calendar_time {
            Some(time) => time,
            None if handle.limits().follows_calendar() || loaded.has_overrides() => {
                *self.calendar_time.insert(now())
            }
            None => Now::default(),
        }
    }

    /// Completes the step of a new reservation, whose charges start at `first_charge`, with its
    /// limits and prices.
    #[inline(always)]
    fn complete_reservation(
        &mut self,
        handle: &Handle,
        step: u32,
        parts: Range<usize>,
        first_charge: usize,
        resolved: &Resolved,
        context: &Context<'_>,
    ) {
        let charges = &mut self.charges[first_charge..];
        let limits = &self.limits[resolved.limits()];
        let price_at = |position: usize, charge: &_| {
            let at = resolved.limits().start + position;
            let part = self.inputs.parts[parts.clone()].iter().find(
                |part| matches!(part.resolved, Some(Ok(part)) if part.limits().contains(&at)),
            );
            let Some(part) = part else { return Price::default() };
            with_values(&self.inputs.text, &self.inputs.values[part.values.clone()], |values| {
                handle.price(limits[position], charge, &Request { values, costs: &[] }, context)
            })
        };

        handle.limits().complete_reservation(
            &mut self.steps[step as usize],
            charges,
            limits,
            price_at,
        );
    }

    /// Resolves the parts in order, so that their charges are contiguous, and joins the results.
    /// Stops at the first invalid part.
    #[inline(always)]
    fn resolve_parts(
        &mut self,
        handle: &Handle,
        parts: Range<usize>,
        loaded: &LoadedPolicy,
        calendar_time: Now,
        scratch: &mut Scratch,
    ) -> Result<Option<Resolved>, ResolveError> {
        let mut chains = 0;
        for index in parts.clone() {
            let resolved = self.resolve_part(handle, index, loaded, calendar_time, scratch);
            self.inputs.parts[index].resolved = Some(resolved);
            let charges = resolved?.charges();
            if handle.limits().has_chains() {
                chains = chain::renumber(&mut self.charges[charges.clone()], chains);
            }
            if let Some(rate) = self.inputs.parts[index].rate {
                rate.apply(&mut self.charges[charges]);
            }
        }
        if let [part] = &self.inputs.parts[parts.clone()] {
            return part.resolved.transpose();
        }

        let joined = handle
            .rules()
            .join(self.inputs.parts[parts].iter().filter_map(|part| part.resolved?.ok()));
        if let Some(joined) = joined {
            let charges = &mut self.charges[joined.charges()];
            if joined.has_zero_cost {
                handle.limits().merge_zero_cost(charges, &self.limits[joined.limits()]);
            }
            unify_quotas(charges);
        }
        Ok(joined)
    }

    #[inline(always)]
    fn resolve_part(
        &mut self,
        handle: &Handle,
        index: usize,
        loaded: &LoadedPolicy,
        calendar_time: Now,
        scratch: &mut Scratch,
    ) -> Result<Resolved, ResolveError> {
        let Self { inputs, charges, limits, .. } = self;
        let Inputs { parts, text, values, costs, picked, skipped, .. } = inputs;
        let part = &parts[index];
        with_values(text, &values[part.values.clone()], |values| {
            let request = Request { values, costs: &costs[part.costs.clone()] };
            let context = loaded.context(calendar_time);
            match part.picked.clone().map(|range| &picked[range]) {
                named if part.is_report => {
                    let report = handle
                        .resolve_report(named, &request, &context, scratch, charges, limits)?;
                    if report.resolved.has_skipped {
                        skipped.push((index, report.skipped));
                    }
                    Ok(report.resolved)
                }
                None => handle.resolve(&request, &context, scratch, charges, limits),
                Some(named) => {
                    handle.resolve_named(named, &request, &context, scratch, charges, limits)
                }
            }
        })
    }
}
