//! Resolves an item into [charges](Charge): the policy determines which
//! limits apply, which counter of each is used, and what the item costs.
//!
//! # Policy changes
//!
//! The log charges nothing for a command batch that was resolved under another policy, or in a
//! calendar window that has ended. Its items are then resolved again from their stored values. Values
//! are stored by position, so this works only if the item's [`Handle`] has kept its
//! [layout](Handle::layout). Otherwise the client gets [`CheckError::StaleHandle`].

use core::hint::cold_path;
use core::ops::Range;

use tollkeeper_engine::chain;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{Context, Handle, Price, Request, ResolveError, Resolved, Scratch};

use crate::{CheckError, LoadedPolicy};

use super::amendment::Amendment;
use super::inputs::Inputs;
use super::request_rate::unify_quotas;
use super::waiting::adapt_charges;
use super::{Item, ItemStage, ItemView, Operation, Requests};

/// The policy and the pinned table that a batch of requests is resolved and decided against. A
/// concurrent policy change does not affect the batch.
#[derive(Clone, Copy)]
pub struct ServiceView<'a> {
    pub loaded: &'a LoadedPolicy,
    pub pinned: &'a Pinned<'a>,
}

impl Requests {
    /// Resolves the items that are not yet resolved. An invalid item stores its error.
    #[inline(never)]
    pub(crate) fn resolve_new(
        &mut self,
        loaded: &LoadedPolicy,
        scratch: &mut Scratch,
        now: &dyn Fn() -> Now,
    ) {
        while self.resolved_len < self.len() {
            self.resolved_len =
                self.resolve_from(self.resolved_len..self.len(), loaded, scratch, now);
        }
    }

    /// Resolves the first item of `indexes`, and any that follow and share its work. Returns the index
    /// of the next item.
    #[inline(always)]
    fn resolve_from(
        &mut self,
        indexes: Range<usize>,
        loaded: &LoadedPolicy,
        scratch: &mut Scratch,
        now: &dyn Fn() -> Now,
    ) -> usize {
        let index = indexes.start;
        let item = &self.items[index];
        let is_check = match item.operation {
            Operation::Check { .. } => true,
            Operation::Amend { .. } => false,
            _ => return index + 1,
        };
        let Some(handle) = loaded.policy.handle(item.handle) else {
            // Not expected: the frontend found the handle in this policy, or in one with the same
            // layout.
            let error = CheckError::StaleHandle(item.handle);
            self.items[index].reject_unresolved(error);
            return index + 1;
        };

        let context = &loaded.context(self.calendar_time_for(handle, loaded, now));
        let resolved = if is_check {
            let count = self.resolve_run(indexes, handle, context, scratch);
            if count > 0 {
                return index + count;
            }
            self.resolve_any_check(index, handle, context, scratch).map_err(CheckError::Resolve)
        } else {
            self.resolve_amendment(index, handle, context, scratch)
        };
        if let Err(error) = resolved {
            self.items[index].reject_unresolved(error);
        }
        index + 1
    }

    /// Resolves the ordinary checks of `handle` at the start of `indexes`, and returns their number. An
    /// ordinary check is one request against all limits that apply.
    #[inline(never)]
    fn resolve_run(
        &mut self,
        indexes: Range<usize>,
        handle: &Handle,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> usize {
        let has_extras =
            handle.limits().has_chains() || handle.limits().has_delays() || self.has_attempts();
        let Self { items, inputs, charges, limits, .. } = self;
        let mut count = 0;
        for item in &mut items[indexes] {
            if !item.is_unresolved_check() || item.handle != handle.number() || item.has_step() {
                break;
            }
            let Operation::Check { parts, resolved, .. } = &mut item.operation else { break };
            let Some(part) = inputs.parts.get_mut(parts.start) else { break };
            if parts.end != parts.start + 1 || part.picked.is_some() || part.rate.is_some() {
                break;
            }

            count += 1;
            item.charges.start = charges.len();
            let costs = if part.costs.is_empty() { &[] } else { &inputs.costs[part.costs.clone()] };
            let found = part.values(&inputs.text).with_slots(
                #[inline(always)]
                |values| {
                    let request = Request { values, costs };
                    handle.resolve_into(&request, context, scratch, charges, limits, resolved)
                },
            );
            item.charges.end = charges.len();
            match found {
                Ok(found) => part.resolved = Some(Ok(*found)),
                Err(error) => {
                    part.resolved = Some(Err(error));
                    item.reject_unresolved(CheckError::Resolve(error));
                    continue;
                }
            }
            if has_extras {
                cold_path();
                if handle.limits().has_chains() {
                    chain::renumber(&mut charges[item.charges.clone()], 0);
                }
                apply_delays(item, handle, charges, limits);
            }
        }
        count
    }

    #[inline(never)]
    fn resolve_any_check(
        &mut self,
        index: usize,
        handle: &Handle,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Result<(), ResolveError> {
        self.items[index].charges = self.charges.len()..self.charges.len();
        self.resolve_together(index, handle, context, scratch)?;

        let item = &self.items[index];
        match (item.step, item.resolved()) {
            (Some(step), Some(&resolved)) => {
                self.complete_reservation(handle, step, item.parts(), resolved, context);
            }
            _ => apply_delays(item, handle, &mut self.charges, &self.limits),
        }
        Ok(())
    }

    /// Resolves an amendment like a check, and then selects the charges that it changes.
    #[inline(never)]
    fn resolve_amendment(
        &mut self,
        index: usize,
        handle: &Handle,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Result<(), CheckError> {
        let Operation::Amend { part, limit, windows, .. } = self.items[index].operation else {
            return Ok(());
        };
        let has_chains = handle.limits().has_chains();
        if let Some(first) = limit.filter(|_| has_chains) {
            let windows = first..first.saturating_add(windows.into());
            Amendment::new(self, index).select_chain_limit(handle, windows);
        }

        let from = self.charges.len();
        let mut resolved = self.resolve_part(part, handle, context, scratch);
        if has_chains {
            resolved = resolved.and_then(|found| Amendment::new(self, index).drop_fallbacks(found));
        }
        self.items[index].charges = from..self.charges.len();
        let resolved = resolved.map_err(CheckError::Resolve)?;
        Amendment::new(self, index).restrict_to_named_limit(handle, resolved, context, scratch)
    }

    /// Returns the time to resolve at. Reads the clock at most once for all items, and only if the
    /// result can depend on the time.
    #[inline(always)]
    fn calendar_time_for(
        &mut self,
        handle: &Handle,
        loaded: &LoadedPolicy,
        now: &dyn Fn() -> Now,
    ) -> Now {
        match self.calendar_time {
            Some(time) => time,
            None if handle.limits().follows_calendar() || loaded.has_overrides() => {
                *self.calendar_time.insert(now())
            }
            None => Now::default(),
        }
    }

    /// Completes the step of a new reservation with its limits and prices.
    #[inline(never)]
    fn complete_reservation(
        &mut self,
        handle: &Handle,
        step: u32,
        parts: Range<usize>,
        resolved: Resolved,
        context: &Context<'_>,
    ) {
        let charges = &mut self.charges[resolved.charges()];
        let limits = &self.limits[resolved.limits()];
        let price_at = |position: usize, charge: &_| {
            let at = resolved.limits().start + position;
            let part = self.inputs.parts[parts.clone()].iter().find(
                |part| matches!(part.resolved, Some(Ok(part)) if part.limits().contains(&at)),
            );
            let Some(part) = part else { return Price::default() };
            part.values(&self.inputs.text).with_slots(|values| {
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

    /// Resolves a check that has several parts, named limits or its own rate. The parts are resolved
    /// in order, so that their charges are contiguous, up to the first invalid part.
    fn resolve_together(
        &mut self,
        index: usize,
        handle: &Handle,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Result<(), ResolveError> {
        let parts = self.items[index].parts();
        let mut chains = 0;
        for part in parts.clone() {
            let charges = self.resolve_part(part, handle, context, scratch)?.charges();
            self.items[index].charges.end = charges.end;
            if handle.limits().has_chains() {
                chains = chain::renumber(&mut self.charges[charges], chains);
            }
        }

        let joined = handle
            .rules()
            .join(self.inputs.parts[parts.clone()].iter().filter_map(|part| part.resolved?.ok()));
        if let Some(joined) = joined.filter(|_| parts.len() > 1) {
            let charges = &mut self.charges[joined.charges()];
            if joined.has_zero_cost {
                handle.limits().merge_zero_cost(charges, &self.limits[joined.limits()]);
            }
            unify_quotas(charges);
        }
        if let Operation::Check { resolved, .. } = &mut self.items[index].operation {
            *resolved = joined;
        }
        Ok(())
    }

    /// Appends the charges of the part at `index` of the inputs.
    fn resolve_part(
        &mut self,
        index: usize,
        handle: &Handle,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Result<Resolved, ResolveError> {
        let Self { inputs, charges, limits, .. } = self;
        let Inputs { parts, text, costs, picked, skipped, .. } = inputs;
        let part = &mut parts[index];
        let resolved = part.values(text).with_slots(|values| {
            let request = Request { values, costs: &costs[part.costs.clone()] };
            match part.picked.clone().map(|range| &picked[range]) {
                named if part.is_report => {
                    let report = handle
                        .resolve_report(named, &request, context, scratch, charges, limits)?;
                    if report.resolved.has_skipped {
                        skipped.push((index, report.skipped));
                    }
                    Ok(report.resolved)
                }
                None => handle.resolve(&request, context, scratch, charges, limits),
                Some(named) => {
                    handle.resolve_named(named, &request, context, scratch, charges, limits)
                }
            }
        });

        part.resolved = Some(resolved);
        let resolved = resolved?;
        if handle.limits().has_chains() {
            chain::renumber(&mut charges[resolved.charges()], 0);
        }
        if let Some(rate) = part.rate {
            rate.apply(&mut charges[resolved.charges()]);
        }
        Ok(resolved)
    }
}

impl Requests {
    /// Returns whether the items can continue under `after`.
    ///
    /// A final result refers to its limits by position, so its handle must keep its layout until the
    /// response has been sent. A counted item has already had its response.
    pub(crate) fn can_switch_policy(&self, before: &LoadedPolicy, after: &LoadedPolicy) -> bool {
        self.items()
            .filter(|item| self.is_final(item) && !matches!(item.stage(), ItemStage::Counted(_)))
            .all(|item| has_same_layout(item, before, after))
    }

    /// Resolves every item that is not final under the policy `after`.
    pub(crate) fn resolve_again(&mut self, before: &LoadedPolicy, after: &LoadedPolicy, now: Now) {
        self.calendar_time = None;
        self.cancel_probe();
        if !self.may_have_charged() {
            self.outcomes.clear();
            self.fallback_charges.clear();
            self.changes.before.clear();
        }

        let mut scratch = Scratch::default();
        for index in 0..self.len() {
            let item = self.item(index);
            // An update of a reservation does not depend on the policy, so its rejection stands.
            let is_rejected_update = matches!(
                (item.operation(), item.stage()),
                (Operation::UpdateReservation, ItemStage::Rejected(_))
            );
            if self.is_final(&item) || is_rejected_update {
                continue;
            }

            if has_same_layout(item, before, after) {
                self.items[index].requeue();
                self.resolve_from(index..index + 1, after, &mut scratch, &|| now);
            } else {
                let error = CheckError::StaleHandle(item.handle);
                self.items[index].reject(error);
            }
        }
    }

    /// Fails the submitted items that have a handle, when they cannot switch policy because other
    /// items were decided from quota shares. Unlike a stale command batch, they do not fail open.
    pub(crate) fn reject_submitted(&mut self, loaded: &LoadedPolicy) {
        for item in &mut self.items {
            if let ItemStage::Submitted(_) = item.stage()
                && loaded.policy.handle(item.handle).is_some()
            {
                item.reject(CheckError::StaleHandle(item.handle));
            }
        }
    }

    /// Returns whether `item` keeps its result across a policy change, so that it is not charged
    /// twice. If nothing has been charged, no item does.
    fn is_final(&self, item: &Item) -> bool {
        self.may_have_charged()
            && matches!(
                item.stage(),
                ItemStage::Applied(_) | ItemStage::Counted(_) | ItemStage::Rejected(_)
            )
    }
}

/// Lets the limits of a resolved check delay it, if its caller can wait.
fn apply_delays(item: &Item, handle: &Handle, charges: &mut [Charge], limits: &[u16]) {
    let Some(resolved) = item.resolved() else { return };
    let (charges, limits) = (&mut charges[resolved.charges()], &limits[resolved.limits()]);
    if handle.limits().has_delays() && item.max_delay() != MaxDelay::NONE {
        handle.limits().apply_delays(item.max_delay().duration(), charges, limits);
    }
    if let Some(stage) = item.wait_stage() {
        adapt_charges(stage, handle, charges);
    }
}

fn has_same_layout(item: ItemView<'_>, before: &LoadedPolicy, after: &LoadedPolicy) -> bool {
    item.handle(before).map(Handle::layout) == item.handle(after).map(Handle::layout)
}
