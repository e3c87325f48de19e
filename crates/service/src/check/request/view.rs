//! Accessors for an item's request: its inputs, its charges and its command.

use core::ops::Range;

use tollkeeper_engine::batch::{Command, Operands};
use tollkeeper_engine::billing::totals_store::Totals;
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::reservation::{Amount, Step};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Timestamp;
use tollkeeper_policy::maxima::SLOTS_MAX;
use tollkeeper_policy::{
    AccountAndTier, Handle, Limit, Request, RequestPart, ResolveError, Resolved, SkippedLimit,
    ValueProblem, WhenUnavailable,
};

use crate::LoadedPolicy;

use super::inputs::StoredPart;
use super::{Attempt, Intent, Item, ItemView, Operation};

impl<'a> ItemView<'a> {
    #[inline(always)]
    pub(in crate::check) fn stored(self) -> &'a Item {
        &self.requests.items[self.index]
    }

    #[inline]
    pub fn attempt(self) -> Attempt {
        self.requests.items.get(self.index).map_or(Attempt::Unmarked, |item| item.attempt)
    }

    /// Returns whether the client is not expected to retry the request.
    pub(crate) fn is_last_attempt(self) -> bool {
        match self.stored().attempt {
            Attempt::Unmarked => self.id().is_none(),
            attempt => attempt == Attempt::Last,
        }
    }

    /// Returns whether `when_unavailable` applies to the item, as it does to a policy's checks and
    /// reports.
    pub fn has_fallback(self) -> bool {
        matches!(
            self.stored().operation,
            Operation::Check { .. }
                | Operation::CheckOne { .. }
                | Operation::Amend { amend: Amend::AddCost, .. }
        )
    }

    /// Returns `false` for a peek at a policy's limits.
    pub(crate) fn is_charging(self) -> bool {
        !matches!(self.stored().operation, Operation::Check { intent: Intent::Peek, .. })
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

    /// Returns whether the item asks for a decision, unlike a report or a release.
    pub fn is_check(self) -> bool {
        use Operation::{Check, CheckInline, CheckOne};
        matches!(self.stored().operation, CheckOne { .. } | Check { .. } | CheckInline(_))
    }

    pub fn is_past_deadline(self, now: Timestamp) -> bool {
        self.stored().deadline.is_some_and(|deadline| deadline < now)
    }

    pub fn is_tied_to_connection(self) -> bool {
        self.requests.items.get(self.index).is_some_and(|item| item.is_tied_to_connection)
    }

    /// Returns the item's idempotency key.
    pub fn id(self) -> Option<RequestId> {
        self.command().id()
    }

    /// Visits the parts for which a limit with `keep` is off, or could not use the attributes.
    #[inline]
    pub(crate) fn with_unbilled_parts(self, visit: &mut dyn FnMut(&RequestPart<'_>)) {
        let parts = match self.stored().operation {
            Operation::Check { ref parts, .. } => parts.clone(),
            Operation::Amend { amend: Amend::Set(_), .. } => return,
            Operation::Amend { part, limit, .. }
                if limit.is_none() || self.stored().charges.is_empty() =>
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
        let Operation::Amend { part, .. } = self.stored().operation else { return None };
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
        let Operation::Amend { part, .. } = self.stored().operation else { return &[] };
        let inputs = &self.requests.inputs;
        if !matches!(inputs.parts[part].resolved, Some(Ok(Resolved { has_skipped: true, .. }))) {
            return &[];
        }
        let entry = inputs.skipped.iter().rfind(|(index, _)| *index == part);
        entry.map_or(&[], |(_, skipped)| skipped)
    }

    /// Returns the limits of the item's charges. A chain is represented by its first limit.
    pub fn charged_limits(self, handle: &Handle) -> impl Iterator<Item = &Limit> {
        let charges = self.operands().charges.iter();
        let chain_heads = charges
            .filter(|charge| charge.on.chain_position().is_none_or(|position| position.rank == 0));
        chain_heads.filter_map(|charge| handle.limit(charge.limit))
    }

    #[inline]
    pub(crate) fn command(self) -> Command {
        let item = self.stored();
        // The engine refuses a command with too many charges, so a saturated count is never
        // applied.
        let charges = u16::try_from(item.charges.len()).unwrap_or(u16::MAX);
        match item.operation {
            Operation::CheckOne { .. } => Command::Check { charges, id: None },
            Operation::Check { intent, .. } if item.step.is_some() => {
                Command::Reservation { charges, id: intent.id() }
            }
            Operation::UpdateReservation => Command::Reservation { charges, id: None },
            Operation::Check { intent, .. } | Operation::CheckInline(intent) => {
                Command::Check { charges, id: intent.id() }
            }
            Operation::Amend { amend, id, .. } | Operation::AmendInline(amend, id) => {
                Command::Amend { charges, amend, id }
            }
            Operation::Release(permit) => Command::Release(permit),
            Operation::Renew(permit, lease) => Command::Renew(permit, lease),
            Operation::OpenSession { owner } => Command::OpenSession { owner },
        }
    }

    #[inline]
    pub(crate) fn operands(self) -> Operands<'a> {
        let item = self.stored();
        let step = item.step.map(|step| &self.requests.steps[step as usize]);
        Operands { charges: &self.requests.charges[item.charges.clone()], step, payload: &[] }
    }

    #[inline(always)]
    pub fn handle(self, loaded: &LoadedPolicy) -> Option<&Handle> {
        if let Operation::CheckOne { handle, .. } = self.requests.items.get(self.index)?.operation {
            return loaded.policy.handle(handle);
        }
        loaded.policy.handle(self.first_part()?.handle)
    }

    /// Returns an attribute value of the item's first part.
    pub fn value(self, slot: u16) -> Option<&'a [u8]> {
        let values = &self.requests.inputs.values[self.first_part()?.values.clone()];
        values.get(usize::from(slot))?.map(|range| range.slice(&self.requests.inputs.text))
    }

    #[inline(always)]
    fn first_part(self) -> Option<&'a StoredPart> {
        let part = match &self.requests.items.get(self.index)?.operation {
            Operation::Check { parts, .. } => parts.start,
            Operation::Amend { part, .. } => *part,
            _ => return None,
        };
        self.requests.inputs.parts.get(part)
    }

    /// Returns the permit that the item releases or renews.
    pub fn permit(self) -> Option<PermitId> {
        match self.requests.items.get(self.index)?.operation {
            Operation::Release(permit) | Operation::Renew(permit, _) => Some(permit),
            _ => None,
        }
    }

    /// Returns the handle's index for the limit of a check's charge. For inline limits, that is the
    /// position of the charge itself.
    #[inline]
    pub fn limit_index(self, charge: usize) -> Option<u16> {
        match self.requests.items.get(self.index).map(|item| &item.operation) {
            Some(Operation::CheckOne { limit, .. }) => Some(*limit),
            Some(Operation::Check { resolved, .. }) => {
                self.requests.limits[resolved.as_ref()?.limits()].get(charge).copied()
            }
            _ => u16::try_from(charge).ok(),
        }
    }

    #[inline]
    pub fn resolved(self) -> Option<&'a Resolved> {
        match &self.requests.items.get(self.index)?.operation {
            Operation::Check { resolved, .. } => resolved.as_ref(),
            _ => None,
        }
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
        let binds = |part: &StoredPart, charges: &Range<usize>| {
            binding.is_some_and(|binding| part.has_charge(charges.start + binding))
        };
        self.with_part(binds, f)
    }

    /// Calls `f` with the part that matched `rule`.
    pub(crate) fn with_rule_request(self, rule: u16, f: impl FnOnce(&Request<'_>)) {
        let matches_rule = |part: &StoredPart, _: &Range<usize>| {
            part.resolved.and_then(Result::ok).is_some_and(|resolved| resolved.rule == Some(rule))
        };
        self.with_part(matches_rule, f);
    }

    /// Calls `f` with the first part that failed to resolve or has an unusable attribute.
    pub(crate) fn with_unusable_request(self, f: impl FnOnce(&Request<'_>)) {
        let has_unusable = |part: &StoredPart, _: &Range<usize>| {
            part.resolved.is_some_and(|resolved| {
                resolved.map_or(true, |resolved| resolved.unusable_attribute.is_some())
            })
        };
        self.with_part(has_unusable, f);
    }

    /// Calls `f` with the first part that satisfies `predicate`, or else with the first part.
    /// Returns the default value if the item has no parts.
    fn with_part<R: Default>(
        self,
        predicate: impl Fn(&StoredPart, &Range<usize>) -> bool,
        f: impl FnOnce(&Request<'_>) -> R,
    ) -> R {
        let Some(Item { operation, charges, .. }) = self.requests.items.get(self.index) else {
            return R::default();
        };
        let parts = match operation {
            Operation::Check { parts, .. } => &self.requests.inputs.parts[parts.clone()],
            Operation::Amend { part, .. } => &self.requests.inputs.parts[*part..part + 1],
            _ => return R::default(),
        };

        let selected = match parts {
            [_] => parts.first(),
            _ => parts.iter().find(|part| predicate(part, charges)).or(parts.first()),
        };
        let Some(part) = selected else { return R::default() };
        self.requests.inputs.with_request(part, f)
    }

    /// Returns the new totals that an extension of a reservation asks for.
    pub fn totals(self) -> &'a [Amount] {
        let item = self.requests.items.get(self.index);
        match item.and_then(|item| self.requests.steps.get(item.step? as usize)) {
            Some(Step::Prolong { totals, .. }) => totals,
            _ => &[],
        }
    }

    /// Visits each request of a check or a report.
    pub(in crate::check) fn with_all_parts(
        self,
        handle: &Handle,
        visit: &mut dyn FnMut(&RequestPart<'_>),
    ) {
        let parts = match self.stored().operation {
            Operation::Check { ref parts, .. } => parts.clone(),
            Operation::Amend { part, .. } => part..part + 1,
            Operation::CheckOne { value, .. } if let Some(single) = handle.single_limit() => {
                let mut values = [None; SLOTS_MAX];
                values[usize::from(single.slot)] = Some(value.slice(&self.requests.inputs.text));
                let request = Request { values: &values, costs: &[] };
                return visit(&RequestPart { request, limits: None });
            }
            _ => return,
        };

        for part in &self.requests.inputs.parts[parts] {
            self.requests.inputs.with_part(part, visit);
        }
    }

    /// Returns whether the item may change a total, or leave a gap because a limit is off or
    /// skipped.
    #[cold]
    pub(crate) fn affects_totals(self, totals: &Totals) -> bool {
        let mut passes_unbilled = !self.skipped_limits().is_empty();
        self.with_unbilled_parts(&mut |_| passes_unbilled = true);
        self.is_charging()
            && (totals.retains_any(self.operands().charges)
                || passes_unbilled && totals.is_in_use())
    }
}
