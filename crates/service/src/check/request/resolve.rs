//! Resolves an item into [charges](tollkeeper_engine::charge::Charge): the policy determines which
//! limits apply, which counter of each is used, and what the item costs.
//!
//! # Policy changes
//!
//! The log charges nothing for a command batch that was resolved under another policy, or in a
//! calendar window that has ended. Its items are then resolved again from their stored values. Values
//! are stored by position, so this works only if the item's [`Handle`] has kept its
//! [layout](Handle::layout). Otherwise the client gets [`CheckError::StaleHandle`].

use core::ops::Range;

use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{
    Action, Amendment, Call, Context, Handle, Request, RequestPart, ResolveError, Resolved,
    ResolvedCall, Scratch, Waiting,
};

use crate::{CheckError, LoadedPolicy};

use super::inputs::Inputs;
use super::{Item, ItemStage, ItemView, Operation, Requests, WaitStage};

/// The policy and the pinned table that a batch of requests is resolved and decided against. A
/// concurrent policy change does not affect the batch.
#[derive(Clone, Copy)]
pub struct ServiceView<'a> {
    pub loaded: &'a LoadedPolicy,
    pub pinned: &'a Pinned<'a>,
}

impl Requests {
    /// Resolves the items that are not yet resolved. An invalid item stores its error.
    #[inline]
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
        if is_check {
            let count = self.resolve_run(indexes, handle, context, scratch);
            if count > 0 {
                return index + count;
            }
        }
        if let Err(error) = self.resolve_any(index, handle, context, scratch) {
            self.items[index].reject_unresolved(CheckError::Resolve(error));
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
        let may_wait = handle.limits().has_delays() || self.has_attempts();
        let Self { items, inputs, charges, limits, .. } = self;
        let mut count = 0;
        for item in &mut items[indexes] {
            if !item.is_unresolved_check() || item.handle != handle.number() || item.has_step() {
                break;
            }
            let waiting = may_wait.then(|| waiting(item));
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
                    let check = (&Request { values, costs }, waiting.as_ref());
                    handle.resolve_check(check, context, scratch, charges, limits, resolved)
                },
            );
            item.charges.end = charges.len();
            match found {
                Ok(found) => part.resolved = Some(Ok(*found)),
                Err(error) => {
                    part.resolved = Some(Err(error));
                    item.reject_unresolved(CheckError::Resolve(error));
                }
            }
        }
        count
    }

    /// Resolves any check, reservation or amendment. The parts of a check are resolved in order, so
    /// that their charges are contiguous, up to the first invalid part.
    #[inline(never)]
    fn resolve_any(
        &mut self,
        index: usize,
        handle: &Handle,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Result<(), ResolveError> {
        let Self { items, inputs, charges, limits, steps, .. } = self;
        let item = &mut items[index];
        let parts = item.parts();
        let is_joined = parts.len() > 1;
        item.charges = charges.len()..charges.len();

        let mut whole = None;
        for part in parts.clone() {
            let action = match (&item.operation, item.step) {
                (&Operation::Amend { amend, limit, windows, is_single_limit, .. }, _) => {
                    let windows = limit.map(|first| first..first.saturating_add(windows.into()));
                    let amendment = Amendment { amend, windows, is_single_limit };
                    // Billing gaps and the tail must see the limits that the part resolves to.
                    if let Some(links) = amendment.named_links(handle) {
                        inputs.pick(part, links);
                    }
                    Action::Amend(amendment)
                }
                (_, Some(step)) => Action::Reserve(&mut steps[step as usize]),
                _ => Action::Check(if is_joined { Waiting::NONE } else { waiting(item) }),
            };
            whole = Some(resolve_part(inputs, part, action, |call| {
                handle.resolve(call, context, scratch, charges, limits)
            })?);
            item.charges.end = charges.len();
        }

        if is_joined {
            let parts = inputs.parts[parts].iter().filter_map(|part| part.resolved?.ok());
            whole = handle.join(parts, waiting(item), charges, limits);
        }
        if let Operation::Check { resolved, .. } = &mut item.operation {
            *resolved = whole;
        }
        Ok(())
    }

    /// Returns the time to resolve at. Reads the clock at most once for all items, and only if the
    /// result can depend on the time.
    #[inline]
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

/// Passes the part at `index` to `resolve`, and stores the result with the part.
fn resolve_part(
    Inputs { parts, text, costs, picked, skipped, .. }: &mut Inputs,
    index: usize,
    action: Action<'_>,
    resolve: impl FnOnce(Call<'_>) -> Result<ResolvedCall, ResolveError>,
) -> Result<Resolved, ResolveError> {
    let stored = &mut parts[index];
    let call = stored.values(text).with_slots(|values| {
        let request = Request { values, costs: &costs[stored.costs.clone()] };
        let part = RequestPart { request, limits: stored.picked.clone().map(|all| &picked[all]) };
        resolve(Call { part, rate: stored.rate, action })
    });

    *stored.resolved.insert(call.map(|call| {
        if call.resolved.has_skipped {
            skipped.push((index, call.skipped));
        }
        call.resolved
    }))
}

/// Returns how this attempt of a check may wait.
fn waiting(item: &Item) -> Waiting {
    let stage = item.wait_stage();
    Waiting {
        max_delay: item.max_delay().duration(),
        defers_always_costs: stage.is_some_and(|stage| stage != WaitStage::Last),
        omits_retroactive_costs: stage.is_some_and(|stage| stage != WaitStage::First),
    }
}

fn has_same_layout(item: ItemView<'_>, before: &LoadedPolicy, after: &LoadedPolicy) -> bool {
    item.handle(before).map(Handle::layout) == item.handle(after).map(Handle::layout)
}
