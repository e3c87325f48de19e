//! Builds one charge for each limit that applies, which is the first step of [`Handle::resolve`].
//!
//! | Function | Used for |
//! | --- | --- |
//! | [`Handle::resolve_matching`] | A check against every limit that applies |
//! | [`Handle::resolve_named`] | A check against limits that the caller names |
//! | [`Handle::resolve_report`] | The outcome of a request that was already served |
//!
//! Each appends to two buffers that the caller owns: `charges`, and `limits`, which holds the index
//! of each charge's limit. Resolving a check is on the hot path. It follows a
//! [plan](crate::runtime::limit::plan), and does not allocate once the plan is compiled.
//!
//! # Reports
//!
//! A report can be usable for some limits but not for others. Given `status=timeout`, a limit on
//! tokens can charge the reported cost, but a limit that bills `status = "2*"` cannot tell whether
//! the call was billable. Rejecting the report would lose the tokens. Treating the status as a
//! mismatch would let a misconfigured gateway make every call free. The report is therefore applied
//! to the limits that can use it, and each of the others is returned as a [`SkippedLimit`]. A
//! cost table such as `{ "2*" = 1, "*" = 0 }` does tell: every other status is free, even a word.
//!
//! A report is rejected if no limit can use it and an enforced limit that applies was skipped. It
//! is also rejected if a check with the same values would be, for example for a missing key
//! attribute. A rejected report charges nothing, so the caller can correct and resend it.
//!
//! # Reservations
//!
//! A settlement names only amounts, so a reservation must record each limit's cost per unit of its
//! meter. The request is resolved with at least 1 of every meter, and each cost is then divided by
//! the amount. If an estimate of 500 tokens is charged 1,000 units, the unit cost is 2, and a
//! settlement of 300 tokens costs 600.

use core::hint::cold_path;

use tollkeeper_engine::charge::{CHARGES_MAX, Charge, ChargeOn, CostSharing};
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::quota::{Quota, UNITS_MAX};
use tollkeeper_engine::reservation::{
    self, Amount, Meter, ReservationTerms, Step, WeightedPart, Weights,
};
use tollkeeper_engine::time::Nanos;

use crate::maxima::METERS_MAX;
use crate::runtime::attributes::request::{
    BadSlot, Facts, METHOD_SLOT, PATH_SLOT, Request, RequestPart, ValueProblem,
};
use crate::runtime::attributes::resolved::{ResolveError, Resolved, UnusableAttribute};
use crate::runtime::handle::Handle;
use crate::runtime::handle::meters::Meters;
use crate::runtime::limit::Limit;
use crate::runtime::limit::charge::{ChargeError, Context, RequestCache, RequestCharges};
use crate::runtime::limit::scratch::{RouteBuffers, Scratch};
use crate::text::document::REQUESTS;
use crate::text::keywords::Mode;

use super::partial_request::{PartialRequest, Truth, UnknownPart};

const _: () = assert!(METERS_MAX <= reservation::METERS_MAX);

/// A limit that cannot tell whether a report counts, or how much the report costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkippedLimit {
    /// An index into [`Handle::limits`].
    pub limit: u16,
    /// The slot of the attribute that the limit needs.
    pub slot: u16,
    pub problem: ValueProblem,
}

impl SkippedLimit {
    /// Returns the error that the report would get if this were its only limit.
    pub fn error(self) -> ResolveError {
        ResolveError::BadAttribute {
            limit: Some(self.limit),
            slot: self.slot,
            problem: self.problem,
        }
    }
}

/// The pricing of one limit that a reservation needs, but cannot derive from the limit's charge.
#[derive(Default)]
struct Price {
    weights: Weights,
    /// The cost per unit of the meter, or `None` if it can be derived from the charge.
    unit_cost: Option<u64>,
    /// True for an explicit `block`, as opposed to a quota of 0.
    is_blocked: bool,
}

impl Handle {
    /// Appends a charge for each limit that applies to the request, ordered by limit name and then
    /// by fallback. Appends nothing on error, or if a rule decides the request (see
    /// [`Resolved::rule`]).
    pub(crate) fn resolve_matching(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<Resolved, ResolveError> {
        let mut resolved = None;
        self.resolve_into(request, context, scratch, charges, limits, &mut resolved).copied()
    }

    /// Like [`Self::resolve_matching`], but builds the result in `resolved`.
    #[inline(always)]
    pub(super) fn resolve_into<'r>(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
        resolved: &'r mut Option<Resolved>,
    ) -> Result<&'r Resolved, ResolveError> {
        let resolved = resolved.insert(Resolved::empty(charges.len(), limits.len()));
        let appended = self.append(request, context, scratch, charges, limits, resolved);
        let found = charges.len() - resolved.charges_at;
        if appended.is_ok() && found <= CHARGES_MAX {
            resolved.count = found;
            return Ok(resolved);
        }
        cold_path();
        resolved.discard(charges, limits);
        Err(appended.err().unwrap_or(ResolveError::TooManyLimits { found }))
    }

    #[inline(always)]
    fn append(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
        resolved: &mut Resolved,
    ) -> Result<(), ResolveError> {
        let Scratch { route, calendars, plans } = scratch;
        let mut facts = self.initial_facts(request);
        self.complete_facts(&mut facts, context, route)?;
        resolved.tier = facts.tier;
        if self.slots.declares_attributes()
            || !self.rules.scopes.is_empty()
            || self.slots.address.is_some()
        {
            resolved.rule = self.screen(&facts, context)?;
            if resolved.rule.is_some() {
                resolved.unmatched = false;
                return Ok(());
            }
        }

        let steps = plans.steps(&self.limits.id, &self.limits, &facts, context.calendar, calendars);
        let mut cache = RequestCache::new(calendars);
        for step in steps {
            let Some(limit) = self.limits.get(usize::from(step.index)) else { break };
            if step.has_conditions && !limit.scope.includes(&facts) {
                continue;
            }
            if step.append_charge(limit, &facts, context, &mut cache, charges).is_some()
                || append_computed(
                    limit, step.index, &facts, context, &mut cache, charges, resolved,
                )?
            {
                resolved.unmatched = false;
                limits.push(step.index);
            }
        }

        if self.limits.has_chains() {
            let request_charges =
                RequestCharges { count: charges.len() - resolved.charges_at, charges, limits };
            resolved.has_zero_cost |=
                self.limits.append_links(&facts, context, &mut cache, request_charges)?;
        }
        Ok(())
    }

    /// Returns the rule that decides the request, if there is one. Fails if the request lacks a usable
    /// value that a rule or an enforced limit needs.
    #[inline(never)]
    fn screen(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> Result<Option<u16>, ResolveError> {
        if self.slots.declares_attributes() {
            self.check_indeterminate(None, facts, context)?;
        }
        let rule = self.rule_for(facts, context)?;
        if let (None, Some(slot)) = (rule, self.slots.address) {
            self.limits.check_address(slot, facts, context)?;
        }
        Ok(rule)
    }

    /// Like [`Self::resolve_matching`], but charges the limits in `named` regardless of their
    /// scopes. `named` holds indexes into [`Handle::limits`].
    ///
    /// Rules still take precedence. The request may omit both its method and its path.
    pub(crate) fn resolve_named(
        &self,
        named: &[u16],
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<Resolved, ResolveError> {
        let start = Resolved::empty(charges.len(), limits.len());
        self.append_named(named, request, context, scratch, charges, limits)
            .inspect_err(|_| start.discard(charges, limits))
    }

    /// On error, the caller must discard what was appended.
    fn append_named(
        &self,
        named: &[u16],
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<Resolved, ResolveError> {
        let charges_at = charges.len();
        let limits_at = limits.len();

        let Scratch { route, calendars, .. } = scratch;
        let facts = self.facts_with_optional_route(request, context, route)?;
        if self.slots.declares_attributes() {
            self.check_indeterminate(Some(named), &facts, context)?;
        }

        let rule = self.rule_for(&facts, context)?;
        let empty = Resolved::empty(charges_at, limits_at);
        let mut resolved = Resolved { unmatched: false, rule, tier: facts.tier, ..empty };
        if rule.is_some() {
            return Ok(resolved);
        }

        let mut cache = RequestCache::new(calendars);
        for &index in named {
            let Some(limit) = self.limits.get(usize::from(index)) else { continue };
            // `append_links` adds this limit as part of its chain.
            if limit.chain.is_fallback && self.limits.reaches(named, limit) {
                continue;
            }

            match limit.charge_for_check(&facts, context, &mut cache) {
                Ok(Some(charge)) => {
                    resolved.has_zero_cost |=
                        limit.pricing.is_zero_cost(charge.effect, charge.cost);
                    charges.push(charge);
                    limits.push(index);
                }
                Ok(None) => resolved.is_unbilled |= limit.may_miss_totals(&facts, context),
                Err(ChargeError::Value(bad))
                    if limit.is_optional_for_check(bad.problem, &facts, context) => {}
                Err(error) => {
                    let unusable = handle_charge_error(limit, index, error, &facts, context)?;
                    resolved.unusable_attribute = resolved.unusable_attribute.or(unusable);
                    resolved.is_unbillable |= limit.may_miss_totals_on(&error);
                }
            }
        }

        if self.limits.has_chains() {
            let request_charges =
                RequestCharges { count: charges.len() - charges_at, charges, limits };
            resolved.has_zero_cost |=
                self.limits.append_links(&facts, context, &mut cache, request_charges)?;
        }

        resolved.count = charges.len() - charges_at;
        Ok(resolved)
    }

    /// Derives the facts, and skips routing if the request has neither a method nor a path.
    #[inline(always)]
    pub(super) fn facts_with_optional_route<'a>(
        &'a self,
        request: &Request<'a>,
        context: &Context<'a>,
        route: &'a mut RouteBuffers,
    ) -> Result<Facts<'a>, ResolveError> {
        if request.value(METHOD_SLOT).is_some() || request.value(PATH_SLOT).is_some() {
            self.facts(request, context, route)
        } else {
            Ok(self.subject_facts(request, context))
        }
    }

    /// Appends a charge for each limit that counts the report, considering only `named` if it is
    /// given. Appends nothing on error.
    ///
    /// Rules take precedence, so a request that bypasses the limits is not counted.
    pub(super) fn resolve_report(
        &self,
        named: Option<&[u16]>,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<(Resolved, Vec<SkippedLimit>), ResolveError> {
        let start = Resolved::empty(charges.len(), limits.len());
        self.append_report(named, request, context, scratch, charges, limits)
            .inspect_err(|_| start.discard(charges, limits))
    }

    fn append_report(
        &self,
        named: Option<&[u16]>,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<(Resolved, Vec<SkippedLimit>), ResolveError> {
        let Scratch { route, calendars, .. } = scratch;
        let facts = self.facts_with_optional_route(request, context, route)?;
        let is_named = named.is_some();
        if self.slots.declares_attributes() {
            let is_skipped =
                |limit: &Limit| self.malformed_number_for(limit, is_named, &facts).is_some();
            self.check_indeterminate_except(named, &facts, context, &is_skipped)?;
        }

        let rule = self.rule_for(&facts, context)?;
        let empty = Resolved::empty(charges.len(), limits.len());
        let mut resolved = Resolved { unmatched: false, rule, tier: facts.tier, ..empty };
        let mut skipped = Vec::new();
        if rule.is_some() {
            return Ok((resolved, skipped));
        }

        let mut cache = RequestCache::new(calendars);
        let mut rejection = None;
        let unnamed = 0..if is_named { 0 } else { self.limits.len() as u16 };
        for index in named.unwrap_or_default().iter().copied().chain(unnamed) {
            let Some(limit) = self.limits.get(usize::from(index)) else { continue };
            if let Some(BadSlot { slot, problem }) = self.reason_to_skip(limit, is_named, &facts) {
                let skip = SkippedLimit { limit: index, slot, problem };
                match limit.mode_on_problem(problem, &facts, context) {
                    Mode::Off => resolved.is_unbilled |= limit.may_miss_totals(&facts, context),
                    _ if limit.is_free_for_word(&facts) => {
                        resolved.free_status = Some(UnusableAttribute { limit: index, slot });
                    }
                    Mode::Enforce
                        if limit.applies_to(&facts) && !limit.pricing.is_zero_cost_for(&facts) =>
                    {
                        skipped.push(skip);
                        rejection.get_or_insert(skip.error());
                    }
                    Mode::Enforce | Mode::Shadow => skipped.push(skip),
                }
                continue;
            }

            let applies = is_named || limit.scope.includes(&facts);
            match if applies {
                limit.charge_for_report(&facts, || self.slot("status"), context, &mut cache)
            } else {
                Ok(None)
            } {
                Ok(Some(charge)) => {
                    resolved.has_zero_cost |=
                        limit.pricing.is_zero_cost(charge.effect, charge.cost);
                    charges.push(charge);
                    limits.push(index);
                }
                Ok(None) => resolved.is_unbilled |= limit.may_miss_totals(&facts, context),
                Err(error) => {
                    let unusable = handle_charge_error(limit, index, error, &facts, context)?;
                    resolved.unusable_attribute = resolved.unusable_attribute.or(unusable);
                    resolved.is_unbillable |= limit.may_miss_totals_on(&error);
                }
            }
        }

        let count = charges.len() - resolved.charges_at;
        if let Some(error) = rejection.filter(|_| count == 0) {
            return Err(error);
        }
        if self.limits.has_chains() {
            let mut request_charges = RequestCharges { count, charges, limits };
            self.limits.append_reported_links(&facts, context, &mut cache, &mut request_charges)?;
        }

        resolved.count = charges.len() - resolved.charges_at;
        resolved.has_skipped = !skipped.is_empty();
        Ok((resolved, skipped))
    }

    /// Returns the attribute that prevents `limit` from using the report, if any.
    fn reason_to_skip(&self, limit: &Limit, is_named: bool, facts: &Facts<'_>) -> Option<BadSlot> {
        // The first limit of a chain decides for its fallbacks.
        let uses_reports =
            limit.charging.counts_reports() || limit.charging.is_cleared_by_reports();
        if !uses_reports || limit.chain.is_fallback {
            return None;
        }

        self.malformed_number_for(limit, is_named, facts)
            .or_else(|| self.malformed_number_in_fallbacks(limit, facts))
            .or_else(|| self.unusable_billing_attribute(limit, facts))
    }

    /// Returns a malformed number that would determine how a split chain divides the report's cost.
    fn malformed_number_in_fallbacks(&self, limit: &Limit, facts: &Facts<'_>) -> Option<BadSlot> {
        if !limit.chain.is_split || !limit.scope.includes(facts) {
            return None;
        }
        self.limits.fallback_of(limit).find_map(|(_, next)| {
            self.malformed_number_for(next, false, facts)
                .or_else(|| self.malformed_number_in_fallbacks(next, facts))
        })
    }

    /// Returns the missing or invalid attribute that would make a billing limit treat the report as
    /// free. For other limits, such an attribute simply fails to match.
    fn unusable_billing_attribute(&self, limit: &Limit, facts: &Facts<'_>) -> Option<BadSlot> {
        let bills = limit.chain.is_split || limit.retention.keep.is_some();
        let is_cleared = limit.charging.clears.as_ref().is_some_and(|clear| clear.matches(facts));
        if !bills || !limit.charging.counts_reports() || is_cleared {
            return None;
        }

        let condition = limit.charging.reports.as_ref();
        let applies = limit.applies_to(facts) && !limit.pricing.is_zero_cost_for(facts);
        if applies && condition.is_none_or(|condition| condition.matches(facts)) {
            return None;
        }
        if let Some(status) = self.unusable_status(limit, facts)
            && self.could_charge(limit, status.slot, facts)
        {
            return Some(status);
        }

        // A split chain also requires at least one of the attributes that its condition reads.
        let condition = condition.filter(|_| applies && limit.chain.is_split)?;
        let has_none = condition.attributes().all(|slot| facts.value(slot).is_none());
        let slot = condition.attributes().next().filter(|_| has_none)?;
        Some(BadSlot { slot, problem: ValueProblem::Missing })
    }

    /// Returns the problem with `status`, if it is missing, or is not a number although the limit
    /// expects one.
    fn unusable_status(&self, limit: &Limit, facts: &Facts<'_>) -> Option<BadSlot> {
        let slot = self.slot("status")? as u16;
        let expects_number = || {
            let mut matchers = limit.charging.reports.iter().chain(&limit.scope.on);
            let mut cost_tables = limit.pricing.costs.choices_for(facts);
            matchers.any(|matcher| matcher.expects_number(slot))
                || cost_tables.any(|table| table.expects_number(slot))
        };
        let problem = match facts.value(slot) {
            None | Some([]) => ValueProblem::Missing,
            Some(value) if value.iter().all(u8::is_ascii_digit) => return None,
            Some(_) if expects_number() => ValueProblem::Invalid,
            Some(_) => return None,
        };
        Some(BadSlot { slot, problem })
    }

    /// Returns whether some value of `slot` could make `limit` charge this report. A report that
    /// matches the limit's `except` is intentionally free.
    fn could_charge(&self, limit: &Limit, slot: u16, facts: &Facts<'_>) -> bool {
        let report =
            PartialRequest { handle: self, facts, unknown: UnknownPart::Values(1 << slot) };
        let mut matchers = limit.charging.reports.iter().chain(&limit.scope.on);

        !limit.pricing.costs.is_for_every_value(&0, slot, Some(facts))
            && matchers.all(|matcher| report.matches(matcher) != Truth::No)
            && !limit.scope.except.matches(facts)
            && matches!(limit.capacity.quotas.find(facts), Ok(Some(Some(_))))
    }

    /// Returns the pricing of a reservation on `limit`, where the request has `charge`.
    fn price(
        &self,
        limit: &Limit,
        charge: &Charge,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Price {
        let facts = self.subject_facts(request, context);
        let parts = limit.pricing.summands.iter();
        let parts =
            parts.map(|part| WeightedPart { meter: part.meter as u8, weight: part.weight(&facts) });
        let mut price = Price { weights: Weights::new(parts.collect()), ..Price::default() };

        if needs_cost_lookup(limit, charge) {
            let mut scratch = Scratch::default();
            let facts = self.facts(request, context, &mut scratch.route).unwrap_or(facts);
            price.unit_cost =
                Some(limit.pricing.costs.find(&facts).ok().flatten().copied().unwrap_or(1));
            price.is_blocked = limit.is_blocked(charge, &facts, context);
        }
        price
    }

    /// Returns the code of the rule that matches a request, such as one Envoy descriptor, or else
    /// the names of the limits that apply and are not off.
    ///
    /// A limit appears once for each window, so the length is an upper bound on the request's
    /// charges.
    pub fn matching_names(&self, part: &RequestPart<'_>, context: &Context<'_>) -> Vec<&str> {
        let mut buffers = RouteBuffers::default();
        let facts = self.facts(&part.request, context, &mut buffers);
        let facts = facts.unwrap_or_else(|_| self.subject_facts(&part.request, context));

        let rule = self.rule_for(&facts, context).ok().flatten();
        if let Some(rule) = rule.and_then(|at| self.rules.get(usize::from(at))) {
            return vec![&rule.code];
        }

        let mut names = Vec::new();
        for (index, limit) in (0..).zip(&self.limits) {
            let is_for_request = match part.limits {
                Some(named) => named.contains(&index),
                None => limit.applies_to(&facts),
            };
            if is_for_request && limit.mode_for(&facts, context) != Mode::Off {
                names.push(&*limit.name);
            }
        }
        names
    }
}

/// Appends the charge of a check on the limit at `index`, which the plan could not prepare. Returns
/// whether the request has a charge there, and records in `resolved` why not.
#[cold]
#[inline(never)]
fn append_computed(
    limit: &Limit,
    index: u16,
    facts: &Facts<'_>,
    context: &Context<'_>,
    cache: &mut RequestCache<'_>,
    charges: &mut Vec<Charge>,
    resolved: &mut Resolved,
) -> Result<bool, ResolveError> {
    match limit.charge_for_check(facts, context, cache) {
        Ok(Some(charge)) => {
            resolved.has_zero_cost |= limit.pricing.is_zero_cost(charge.effect, charge.cost);
            charges.push(charge);
            return Ok(true);
        }
        Ok(None) => {
            // A limit that is off or free still counts as a match. Otherwise its tables exclude the
            // request.
            resolved.unmatched &=
                limit.mode != Mode::Off && !limit.pricing.is_zero_cost_check(facts);
            resolved.is_unbilled |= limit.may_miss_totals(facts, context);
        }
        Err(ChargeError::Value(bad))
            if limit.is_optional_for_check(bad.problem, facts, context) =>
        {
            resolved.unmatched = false;
        }
        Err(error) => {
            resolved.unmatched = false;
            let unusable = handle_charge_error(limit, index, error, facts, context)?;
            resolved.unusable_attribute = resolved.unusable_attribute.or(unusable);
            resolved.is_unbillable |= limit.may_miss_totals_on(&error);
        }
    }
    Ok(false)
}

#[inline]
fn handle_charge_error(
    limit: &Limit,
    index: u16,
    error: ChargeError,
    facts: &Facts<'_>,
    context: &Context<'_>,
) -> Result<Option<UnusableAttribute>, ResolveError> {
    match error {
        ChargeError::Value(bad) => handle_unusable_value(limit, index, bad, facts, context),
        ChargeError::CostTooLarge(found) => Err(ResolveError::CostTooLarge { limit: index, found }),
    }
}

/// Applies the limit's mode to an unusable attribute: an enforced limit rejects the request, and a
/// shadow limit only reports the attribute.
#[cold]
fn handle_unusable_value(
    limit: &Limit,
    index: u16,
    BadSlot { slot, problem }: BadSlot,
    facts: &Facts<'_>,
    context: &Context<'_>,
) -> Result<Option<UnusableAttribute>, ResolveError> {
    match limit.mode_on_problem(problem, facts, context) {
        Mode::Enforce => Err(ResolveError::BadAttribute { limit: Some(index), slot, problem }),
        Mode::Shadow => Ok(Some(UnusableAttribute { limit: index, slot })),
        Mode::Off => Ok(None),
    }
}

/// Returns whether the unit cost must be looked up in the cost table, because `charge` does not
/// reflect it. For example, a check is free on a chain that counts reports, but a reservation holds
/// its estimate there.
fn needs_cost_lookup(limit: &Limit, charge: &Charge) -> bool {
    if limit.charging.counts_reports() {
        return limit.chain.is_split;
    }
    limit.retention.keep.is_some() && matches!(charge.quota, Quota::Blocked(_))
}

/// Builds the amounts for extending or settling a reservation. A meter that is not in `at_least` is
/// reserved in full or not at all.
///
/// Fails with the first name in `at_least` that is not in `costs`.
pub fn follow_up_amounts<'n, N: AsRef<str>>(
    costs: &[(N, u64)],
    at_least: &'n [(N, u64)],
) -> Result<Vec<Amount>, &'n str> {
    let mut amounts = Vec::with_capacity(costs.len());
    for (name, cost) in costs {
        amounts.push(Amount::exactly(Meter::from_name(name.as_ref().as_bytes()), *cost));
    }

    for (name, min_amount) in at_least {
        let position = costs.iter().position(|(known, _)| known.as_ref() == name.as_ref());
        amounts[position.ok_or(name.as_ref())?].at_least = *min_amount;
    }
    Ok(amounts)
}

impl Handle {
    /// Fills in the terms of a step from [`Meters::begin_reservation`], and rewrites each charge to
    /// cost the minimum that the client accepts. If the table denies these charges, it would deny
    /// the reservation too.
    pub(super) fn complete_reservation(
        &self,
        step: &mut Step,
        request: &Request<'_>,
        context: &Context<'_>,
        charges: &mut [Charge],
        limits: &[u16],
    ) {
        let Step::Reserve { amounts, terms, .. } = step else { return };
        terms.clear();
        for (charge, limit) in charges.iter_mut().zip(limits) {
            let limit = &self.limits[usize::from(*limit)];
            let needs_price = limit.pricing.has_weights() || needs_cost_lookup(limit, charge);
            let Price { weights, unit_cost, is_blocked } = if needs_price {
                self.price(limit, charge, request, context)
            } else {
                Price::default()
            };

            let mut limit_terms = ReservationTerms {
                weights,
                ..ReservationTerms::plain(limit.pricing.meter as u8, 0, limit.charging.unsettled)
            };
            let resolved_amount = limit_terms.amount(amounts, |requested| requested.amount.max(1));
            limit_terms.unit_cost = unit_cost.unwrap_or(charge.cost / resolved_amount.max(1));
            let min_amount = limit_terms.amount(amounts, |requested| requested.at_least);
            charge.cost = limit_terms.unit_cost.saturating_mul(min_amount).min(UNITS_MAX);

            // Even an estimate of 0 needs a limit that could pay for the settlement.
            let is_blocked_in_chain =
                limit.chain.is_in_chain() && matches!(charge.quota, Quota::Blocked(_));
            if limit_terms.unit_cost > 0
                && (charge.is_payment() || is_blocked_in_chain || is_blocked)
            {
                charge.cost = charge.cost.max(1);
            }
            terms.push(limit_terms);

            // An estimate has not been consumed yet, so it must fit.
            if charge.on == ChargeOn::Retroactive {
                charge.on = ChargeOn::Allow;
            } else if charge.on.is_retroactive() {
                *charge = charge.with_sharing(CostSharing::Split);
            }
            // A reservation is never delayed. It still takes a place in the queue, so that its
            // refund does not shorten the wait of delayed requests.
            if limit.charging.delay.is_some() {
                charge.on = ChargeOn::Delay(MaxDelay::NONE);
            }
        }
    }
}

impl Meters {
    /// Returns a reserve step without terms, and the costs to resolve the request with. Pass both
    /// to [`Handle::resolve`].
    ///
    /// `costs` and `at_least` are indexed by meter. A meter beyond the end of `at_least` must be
    /// reserved in full.
    pub fn begin_reservation(
        &self,
        costs: &[u64],
        at_least: &[u64],
        lease: Option<Nanos>,
    ) -> (Step, Vec<u64>) {
        let amounts = self.iter().enumerate().map(|(index, name)| {
            let amount = costs.get(index).copied().unwrap_or((&**name == REQUESTS).into());
            let at_least = at_least.get(index).map_or(amount, |min_amount| amount.min(*min_amount));
            Amount { meter: Meter::from_name(name.as_bytes()), amount, at_least }
        });
        let amounts: Vec<Amount> = amounts.collect();

        let costs = amounts.iter().map(|reserved| reserved.amount.max(1)).collect();
        (Step::Reserve { amounts, terms: Vec::new(), lease }, costs)
    }
}

#[cfg(test)]
mod report_tests;

#[cfg(test)]
mod tests;
