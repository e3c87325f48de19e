//! Accessors for an item's request: its inputs and its charges.

use tollkeeper_engine::batch::Operands;
use tollkeeper_engine::billing::totals_store::Totals;
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::reservation::{Amount, Step};
use tollkeeper_policy::{
    AccountAndTier, Handle, Limit, Request, RequestPart, ResolveError, Resolved, SkippedLimit,
    ValueProblem, WhenUnavailable,
};

use crate::LoadedPolicy;

use super::inputs::StoredPart;
use super::{ItemView, Operation, Ticket};

impl<'a> ItemView<'a> {
    #[inline]
    pub fn handle(self, loaded: &LoadedPolicy) -> Option<&Handle> {
        loaded.policy.handle(self.item.handle)
    }

    #[inline(always)]
    pub(crate) fn charges(self) -> &'a [Charge] {
        &self.requests.charges[self.item.charges.clone()]
    }

    /// Returns the ticket of a check that may wait.
    pub fn ticket(self) -> Option<Ticket> {
        let tickets = &self.requests.tickets;
        let position = tickets.binary_search_by_key(&self.index, |(index, _)| *index).ok()?;
        Some(tickets[position].1)
    }

    /// Returns where the item's charges end among those of all items.
    pub(in crate::check) fn charges_end(self) -> usize {
        self.item.charges.end
    }

    /// Returns the handle's index for the limit of each charge of a check. Empty for other items.
    #[inline]
    pub(crate) fn limits(self) -> &'a [u16] {
        self.item.resolved().map_or(&[], |resolved| &self.requests.limits[resolved.limits()])
    }

    /// Returns the setting of the charge's limit, or `Allow` if the request costs nothing there.
    pub(crate) fn when_unavailable(
        self,
        loaded: &LoadedPolicy,
        charge: &Charge,
    ) -> WhenUnavailable {
        match self.handle(loaded).and_then(|handle| handle.limit(charge.limit)) {
            Some(limit) if !limit.pricing.is_zero_cost(charge.effect, charge.cost) => {
                limit.when_unavailable
            }
            _ => WhenUnavailable::Allow,
        }
    }

    /// Visits the parts for which a limit with `keep` is off, or could not use the attributes.
    #[inline]
    pub(crate) fn with_unbilled_parts(self, visit: &mut dyn FnMut(&RequestPart<'_>)) {
        let parts = match self.item.operation {
            Operation::Check { ref parts, .. } => parts.clone(),
            Operation::Amend { amend: Amend::Set(_), .. } => return,
            Operation::Amend { part, limit, .. }
                if limit.is_none() || self.item.charges.is_empty() =>
            {
                part..part + 1
            }
            _ => return,
        };

        for part in &self.requests.inputs.parts[parts] {
            if let Some(Ok(
                Resolved { is_unbilled: true, .. } | Resolved { is_unbillable: true, .. },
            )) = part.resolved
            {
                self.requests.inputs.with_part(part, visit);
            }
        }
    }

    /// Returns the attribute of a report that the operator should hear about, if any: one that
    /// made the report skip a limit, or a free status that is not a number.
    pub(in crate::check) fn unusable_report_attribute(self) -> Option<ResolveError> {
        let Operation::Amend { part, .. } = self.item.operation else { return None };
        if let Some(skipped) = self.skipped_limits().first() {
            return Some(skipped.error());
        }
        let status = self.requests.inputs.parts[part].resolved?.ok()?.free_status?;
        let problem = ValueProblem::Invalid;
        Some(ResolveError::BadAttribute { limit: Some(status.limit), slot: status.slot, problem })
    }

    /// Returns the limits that a report skipped. Empty for other items.
    #[inline]
    pub fn skipped_limits(self) -> &'a [SkippedLimit] {
        let Operation::Amend { part, .. } = self.item.operation else { return &[] };
        let inputs = &self.requests.inputs;
        if !matches!(inputs.parts[part].resolved, Some(Ok(Resolved { has_skipped: true, .. }))) {
            return &[];
        }
        let entry = inputs.skipped.iter().rfind(|(index, _)| *index == part);
        entry.map_or(&[], |(_, skipped)| skipped)
    }

    /// Returns the limits of the item's charges. A chain is represented by its first limit.
    pub fn charged_limits(self, handle: &Handle) -> impl Iterator<Item = &Limit> {
        let charges = self.charges().iter();
        let chain_heads = charges
            .filter(|charge| charge.on.chain_position().is_none_or(|position| position.rank == 0));
        chain_heads.filter_map(|charge| handle.limit(charge.limit))
    }

    #[inline(always)]
    pub(crate) fn operands(self) -> Operands<'a> {
        let step = self.item.step.map(|step| &self.requests.steps[step as usize]);
        Operands { charges: self.charges(), step, payload: &[] }
    }

    /// Returns an attribute value of the item's first part.
    pub fn value(self, slot: u16) -> Option<&'a [u8]> {
        let values = self.stored_parts().first()?.values(&self.requests.inputs.text);
        values.with_slots(|values| *values.get(usize::from(slot))?)
    }

    #[inline]
    fn stored_parts(self) -> &'a [StoredPart] {
        &self.requests.inputs.parts[self.item.parts()]
    }

    pub fn with_account_and_tier(self, loaded: &LoadedPolicy, f: impl FnOnce(AccountAndTier<'_>)) {
        let Some(handle) = self.handle(loaded) else { return };
        self.with_request(None, |request| {
            f(handle.account_and_tier(request, &loaded.identities));
        });
    }

    /// Calls `f` with the request that the response describes: the part that has the `binding`
    /// charge, or else the first part.
    pub(crate) fn with_request<R: Default>(
        self,
        binding: Option<usize>,
        f: impl FnOnce(&Request<'_>) -> R,
    ) -> R {
        let part = self.binding_part(binding);
        part.map(|part| self.requests.inputs.with_request(part, f)).unwrap_or_default()
    }

    pub(super) fn binding_part(self, binding: Option<usize>) -> Option<&'a StoredPart> {
        let charges = &self.item.charges;
        self.find_part(|part| binding.is_some_and(|at| part.has_charge(charges.start + at)))
    }

    /// Calls `f` with the part that matched `rule`.
    pub(crate) fn with_rule_request(self, rule: u16, f: impl FnOnce(&Request<'_>)) {
        let matches_rule = |part: &StoredPart| {
            part.resolved.and_then(Result::ok).is_some_and(|resolved| resolved.rule == Some(rule))
        };
        self.requests.inputs.with_request_or_empty(self.find_part(matches_rule), f);
    }

    /// Calls `f` with the first part that failed to resolve or has an unusable attribute.
    pub(crate) fn with_unusable_request(self, f: impl FnOnce(&Request<'_>)) {
        let has_unusable = |part: &StoredPart| {
            part.resolved.is_some_and(|resolved| {
                resolved.map_or(true, |resolved| resolved.unusable_attribute.is_some())
            })
        };
        self.requests.inputs.with_request_or_empty(self.find_part(has_unusable), f);
    }

    /// Returns the first part that satisfies `predicate`, or else the first part.
    fn find_part(self, predicate: impl Fn(&StoredPart) -> bool) -> Option<&'a StoredPart> {
        match self.stored_parts() {
            [part] => Some(part),
            parts => parts.iter().find(|part| predicate(part)).or(parts.first()),
        }
    }

    /// Returns the new totals that an extension of a reservation asks for.
    pub fn totals(self) -> &'a [Amount] {
        match self.operands().step {
            Some(Step::Prolong { totals, .. }) => totals,
            _ => &[],
        }
    }

    /// Visits each request of a check or a report.
    pub(in crate::check) fn with_all_parts(self, visit: &mut dyn FnMut(&RequestPart<'_>)) {
        for part in self.stored_parts() {
            self.requests.inputs.with_part(part, visit);
        }
    }

    /// Returns whether every part has a value in `slot`, and none of those is `value`.
    #[inline]
    pub(in crate::check) fn has_only_other_values(self, slot: usize, value: &[u8]) -> bool {
        self.stored_parts().iter().all(|part| {
            part.values(&self.requests.inputs.text).get(slot).is_some_and(|sent| sent != value)
        })
    }

    #[inline]
    pub(in crate::check) fn part_count(self) -> usize {
        self.item.parts().len()
    }

    /// Returns whether the item may change a total, or leave a gap because a limit is off or
    /// skipped.
    #[cold]
    pub(crate) fn affects_totals(self, totals: &Totals) -> bool {
        let mut passes_unbilled = !self.skipped_limits().is_empty();
        self.with_unbilled_parts(&mut |_| passes_unbilled = true);
        self.is_charging()
            && (totals.retains_any(self.charges()) || passes_unbilled && totals.is_in_use())
    }
}
