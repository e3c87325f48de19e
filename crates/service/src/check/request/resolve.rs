//! Resolving: the policy says which limits apply to an item, which counter of each, and how many
//! units the item costs. The result is the item's charges.
//!
//! - An *item* is one thing that a client asks for, such as a check (`check/request.rs`).
//! - A *charge* is the cost of a request on one counter, with its quota (`engine/charge.rs`).
//! - A *handle* is the compiled policy of one API or class. Its *slots* are the attributes that it
//!   reads.
//! - A *part* is one of several requests that an item checks together: all are charged, or none.
//! - A *chain* is a list of limits, its *links*, that pay in place of each other. A *split* chain
//!   divides one cost among them (`engine/chain.rs`).
//! - A *reservation* charges an estimate, which is corrected later. A *step* begins, prolongs,
//!   settles or cancels one (`engine::reservation`).

use core::ops::Range;

use tollkeeper_engine::chain;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::Now;
use tollkeeper_engine::turn::MaxDelay;
use tollkeeper_policy::{Context, Handle, Price, Request, ResolveError, Resolved, Scratch};

use crate::{LoadedPolicy, Problem};

use super::stated_rate::agree_on_quotas;
use super::{Item, ItemStage, Operation, Requests, with_values};

/// The policy and the table by which a batch of requests is resolved and decided. A change of the
/// policy meanwhile does not affect the batch.
#[derive(Clone, Copy)]
pub struct ServiceView<'a> {
    /// The policy, with overrides and identities.
    pub loaded: &'a LoadedPolicy,
    /// The table of counters.
    pub pinned: &'a Pinned<'a>,
}

impl Requests {
    /// Finds an item's charges.
    ///
    /// # Errors
    /// If the request does not fit the policy. The item also stores the error.
    pub fn resolve(
        &mut self,
        index: usize,
        view: ServiceView<'_>,
        scratch: &mut Scratch,
        now: impl FnOnce() -> Now,
    ) -> Result<(), Problem> {
        let Some(item) = self.items.get(index) else { return Ok(()) };
        let (parts, limit) = match item.operation {
            Operation::Check { ref parts, .. } => (parts.clone(), None),
            Operation::Amend { part, limit, windows, .. } => {
                (part..part + 1, limit.map(|first| first..first.saturating_add(windows.into())))
            }
            // These came with their charges, or have none.
            _ => return Ok(()),
        };
        let number = self.parts.get(parts.start).map(|part| part.handle);
        let handle = number.and_then(|number| view.loaded.policy.handle(number));
        let Some(handle) = handle else {
            // The frontend looked the handle up in this policy, or in one with the same layout.
            let problem = Problem::StaleHandle(number.unwrap_or_default());
            self.items[index].progress = ItemStage::Rejected(problem);
            return Err(problem);
        };

        let calendar_time = self.calendar_time_for(handle, view.loaded, now);
        let from = self.charges.len();
        if let Some(limit) = limit.filter(|_| handle.has_chains()) {
            self.pick_link(index, handle, limit);
        }
        let mut resolved =
            self.resolve_parts(handle, parts.clone(), view.loaded, calendar_time, scratch);
        if handle.has_chains() {
            resolved = resolved.and_then(|found| self.drop_fallbacks(index, found));
        }
        let resolved = resolved.map_err(Problem::Resolve);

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
            handle.let_wait(item.max_delay.span(), &mut self.charges[from..], limits);
        }

        match (&mut item.operation, resolved) {
            (Operation::Check { resolved, .. }, Ok(found)) => *resolved = found,
            (Operation::Amend { .. }, Ok(Some(found))) => {
                let context = view.loaded.context(calendar_time);
                if let Err(problem) = self.narrow(index, handle, found, &context, scratch) {
                    self.items[index].progress = ItemStage::Rejected(problem);
                    return Err(problem);
                }
            }
            (_, Ok(_)) => {}
            (_, Err(problem)) => {
                item.progress = ItemStage::Rejected(problem);
                return Err(problem);
            }
        }
        Ok(())
    }

    /// The time that chooses calendar windows and overrides. The clock is read only if it matters.
    #[inline(always)]
    fn calendar_time_for(
        &mut self,
        handle: &Handle,
        loaded: &LoadedPolicy,
        now: impl FnOnce() -> Now,
    ) -> Now {
        match self.calendar_time {
            Some(time) => time,
            None if handle.follows_calendar() || loaded.has_overrides() => {
                *self.calendar_time.insert(now())
            }
            None => Now::default(),
        }
    }

    /// Completes the step of a new reservation, whose charges are those from `first_charge` on.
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
            let part = self.parts[parts.clone()].iter().find(
                |part| matches!(part.resolved, Some(Ok(part)) if part.limits().contains(&at)),
            );
            let Some(part) = part else { return Price::default() };
            with_values(&self.text, &self.values[part.values.clone()], |values| {
                handle.price(limits[position], charge, &Request { values, costs: &[] }, context)
            })
        };

        handle.complete_reservation(&mut self.steps[step as usize], charges, limits, price_at);
    }

    /// Resolves the parts of an item one after the other, so that their charges lie side by side.
    /// Stops at the first part that does not fit the policy.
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
            self.parts[index].resolved = Some(resolved);
            let charges = resolved?.charges();
            if handle.has_chains() {
                chains = chain::renumber(&mut self.charges[charges.clone()], chains);
            }
            if let Some(rate) = self.parts[index].rate {
                rate.apply(&mut self.charges[charges]);
            }
        }
        if let [part] = &self.parts[parts.clone()] {
            return part.resolved.transpose();
        }

        let joined = handle.join(self.parts[parts].iter().filter_map(|part| part.resolved?.ok()));
        if let Some(joined) = joined {
            let charges = &mut self.charges[joined.charges()];
            if joined.has_free {
                handle.join_free(charges, &self.limits[joined.limits()]);
            }
            agree_on_quotas(charges);
        }
        Ok(joined)
    }

    fn resolve_part(
        &mut self,
        handle: &Handle,
        index: usize,
        loaded: &LoadedPolicy,
        calendar_time: Now,
        scratch: &mut Scratch,
    ) -> Result<Resolved, ResolveError> {
        let Self { parts, text, values, costs, picked, charges, limits, .. } = self;
        let part = &parts[index];
        with_values(text, &values[part.values.clone()], |values| {
            let request = Request { values, costs: &costs[part.costs.clone()] };
            let context = loaded.context(calendar_time);
            match part.picked.clone().map(|range| &picked[range]) {
                named if part.is_report => {
                    handle.resolve_report(named, &request, &context, scratch, charges, limits)
                }
                None => handle.resolve(&request, &context, scratch, charges, limits),
                Some(named) => {
                    handle.resolve_named(named, &request, &context, scratch, charges, limits)
                }
            }
        })
    }

    /// Whether an item has an answer that stands when the policy changes. What a group of the log
    /// has charged must not be resolved and charged again.
    fn is_final(&self, index: usize) -> bool {
        self.has_charged()
            && matches!(
                self.items[index].progress,
                ItemStage::Performed(_) | ItemStage::Counted(_) | ItemStage::Rejected(_)
            )
    }

    /// Whether the items can go on under the policy `after`. Final answers name their limits by
    /// position, so their handles must keep their layout.
    pub(crate) fn may_change(&self, before: &LoadedPolicy, after: &LoadedPolicy) -> bool {
        // An item that is counted has had its answer.
        let is_open = |index: &usize| !matches!(self.items[*index].progress, ItemStage::Counted(_));
        (0..self.items.len()).filter(is_open).filter(|index| self.is_final(*index)).all(|index| {
            let layout_before = self.handle(before, index).map(Handle::layout);
            let layout_after = self.handle(after, index).map(Handle::layout);
            layout_before == layout_after
        })
    }

    /// Rejects the submitted items of handles, which cannot go on under a new policy beside those
    /// that were allowed from memory. Unlike a group that is stale, they then do not fail open.
    pub(crate) fn reject_submitted(&mut self, loaded: &LoadedPolicy) {
        for index in 0..self.items.len() {
            if let ItemStage::Submitted(_) = self.items[index].progress
                && let Some(handle) = self.handle(loaded, index)
            {
                self.items[index].progress =
                    ItemStage::Rejected(Problem::StaleHandle(handle.number()));
            }
        }
    }

    /// Resolves the items again that are not final, because the policy has changed since `before`.
    ///
    /// An item is rejected if its handle now expects other attributes, because its values are
    /// stored in the order of the old ones.
    pub(crate) fn resolve_again(&mut self, before: &LoadedPolicy, view: ServiceView<'_>, now: Now) {
        self.calendar_time = None;
        self.cancel_probe();
        if !self.has_charged() {
            self.outcomes.clear();
            self.private.clear();
            self.before.clear();
        }

        let layout =
            |loaded: &LoadedPolicy, number| loaded.policy.handle(number).map(Handle::layout);
        let mut scratch = Scratch::default();
        for index in 0..self.items.len() {
            if self.is_final(index) {
                continue;
            }
            let handle = self.handle(before, index).map(Handle::number);
            match handle.filter(|number| layout(before, *number) != layout(view.loaded, *number)) {
                Some(number) => {
                    self.items[index].progress = ItemStage::Rejected(Problem::StaleHandle(number));
                }
                // A follow-up does not depend on the policy, so its rejection stands.
                None if matches!(
                    self.items[index],
                    Item { operation: Operation::FollowUp, progress: ItemStage::Rejected(_), .. }
                ) => {}
                None if self.resolve_one_again(index, before, view.loaded) => {}
                None => {
                    self.items[index].progress = ItemStage::New;
                    // If the request does not fit the policy, the item says so.
                    let _ = self.resolve(index, view, &mut scratch, || now);
                }
            }
        }
    }

    /// Resolves an [`Operation::CheckOne`] again, by the one value that it has. Returns false if
    /// the item is another operation.
    fn resolve_one_again(
        &mut self,
        index: usize,
        before: &LoadedPolicy,
        loaded: &LoadedPolicy,
    ) -> bool {
        let item = &mut self.items[index];
        let Operation::CheckOne { handle: number, limit, value } = &mut item.operation else {
            return false;
        };

        let one_of = |loaded: &LoadedPolicy| {
            loaded.policy.handle(*number).and_then(Handle::single_limit).copied()
        };
        let one = one_of(loaded).filter(|_| !loaded.is_overridden(*number));
        item.progress = match (one_of(before), one) {
            (Some(old), Some(one)) if old.slot == one.slot => {
                let key = one.key(value.of(&self.text));
                *limit = one.limit_index;
                self.charges[item.charges.start] = Charge::new(key, one.quota, one.cost, one.limit);
                ItemStage::New
            }
            // The check now needs values that were not stored.
            _ => ItemStage::Rejected(Problem::StaleHandle(*number)),
        };
        true
    }
}
