//! Turns a request into charges: one for each limit that applies.
//!
//! This runs for every check. It allocates nothing once its buffers have grown, and it hashes only
//! the values of keys.
//!
//! # Prepared charges
//!
//! Resolves requests that need nothing but [prepared charges](crate::runtime::handle::prepared).
//! The table in [`charge`](crate::runtime::limit::charge) compares this with the other ways.
//!
//! # Reports
//!
//! Resolves a report: the outcome of a request that was already served.
//!
//! A report can be usable for some limits and not for others. With `status=timeout`, a limit on
//! tokens can charge the reported cost, but a limit that bills `status = "2*"` cannot tell whether
//! the call was billable. Rejecting the report would lose the tokens, and treating the status as a
//! mismatch would let a misconfigured gateway make every call free. So the report is applied to the
//! limits that can use it, and the others are returned as [`SkippedLimit`]s.
//!
//! An error means that nothing is charged, so the caller may correct the report and send it again.
//! A report is an error if no limit can use it and an enforced limit that applies is skipped. It is
//! also an error if a check with the same values would be, for example for a missing key attribute.
//!
//! # Reservations
//!
//! Turns a request into a reservation.
//!
//! A settlement names only amounts, so the reservation must know what each limit charges for one
//! unit of its meter. The request is therefore resolved with at least 1 of every meter, and each
//! cost is then divided by the amount.
//!
//! For example, an estimate of 500 tokens that is charged 1,000 units shows a price of 2. A
//! settlement of 300 tokens then costs 600.
//!
//! # Envoy descriptors
//!
//! What a handle says about the calls of Envoy's rate limit service. A call has several requests,
//! its descriptors.

use tollkeeper_engine::charge::{CHARGES_MAX, Charge, ChargeOn, CostSharing};
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::key::{Key, ValuesHash};
use tollkeeper_engine::kinds::Boundaries;
use tollkeeper_engine::quota::{Quota, UNITS_MAX};
use tollkeeper_engine::reservation::{
    self, Amount, Meter, ReservationTerms, Step, WeightedPart, Weights,
};
use tollkeeper_engine::time::{Nanos, UtcTime};

use crate::maxima::{KEY_VALUE_BYTES_MAX, METERS_MAX};
use crate::runtime::attributes::request::{
    BadSlot, Facts, METHOD_SLOT, PATH_SLOT, Request, RequestPart, ValueProblem,
};
use crate::runtime::attributes::resolved::{ResolveError, Resolved, UnusableAttribute};
use crate::runtime::handle::Handle;
use crate::runtime::handle::limits::Limits;
use crate::runtime::handle::meters::Meters;
use crate::runtime::handle::prepared::MissingFields;
use crate::runtime::handle::route_index::Candidate;
use crate::runtime::limit::Limit;
use crate::runtime::limit::charge::{ChargeError, Context, RequestCache, RequestCharges, cost_of};
use crate::runtime::limit::scratch::{RouteBuffers, Scratch};
use crate::text::document::REQUESTS;
use crate::text::keywords::Mode;

use super::partial_request::{PartialRequest, Truth, UnknownPart};

const _: () = assert!(METERS_MAX <= reservation::METERS_MAX);

/// A report that can be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedReport {
    /// The positions of the report's charges.
    pub resolved: Resolved,
    /// The limits that cannot use the report.
    pub skipped: Vec<SkippedLimit>,
}

/// A limit that cannot tell whether a report counts, or how much the report costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkippedLimit {
    /// Index in [`Handle::limits`].
    pub limit: u16,
    /// Index in [`Handle::slots`] of the attribute that the limit needs.
    pub slot: u16,
    /// What is wrong with the attribute.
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

/// What a reservation must know of one limit, and cannot read from its charge.
#[derive(Default)]
pub struct Price {
    weights: Weights,
    /// The units for each unit of the meter, if the charge does not show them.
    unit_cost: Option<u64>,
    /// Whether the limit says `block`, and not just a quota of 0.
    is_blocked: bool,
}

impl Handle {
    /// Resolves one request. Appends its charges to `charges`, ordered by limit name and then its
    /// fallbacks, and the index of each charge's limit in [`Handle::limits`] to `limits`. If a rule
    /// answers the request, it appends nothing: see [`Resolved::rule`].
    ///
    /// # Errors
    /// See [`ResolveError`]. Nothing is appended then.
    #[inline]
    pub fn resolve(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<Resolved, ResolveError> {
        let charges_at = charges.len();
        let limits_at = limits.len();
        let mut resolved = Resolved::empty(charges_at, limits_at);

        match self.append(request, context, scratch, charges, limits, &mut resolved) {
            Ok(()) if charges.len() - charges_at <= CHARGES_MAX => {
                resolved.count = charges.len() - charges_at;
                Ok(resolved)
            }
            result => {
                let found = charges.len() - charges_at;
                charges.truncate(charges_at);
                limits.truncate(limits_at);
                Err(result.err().unwrap_or(ResolveError::TooManyLimits { found }))
            }
        }
    }

    #[inline]
    fn append(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
        resolved: &mut Resolved,
    ) -> Result<(), ResolveError> {
        let Scratch { route, calendars } = scratch;
        let facts = self.facts(request, context, route)?;
        resolved.tier = facts.tier;
        if self.slots.declares_attributes() {
            self.check_indeterminate(None, &facts, context)?;
        }

        if !self.rules.scopes.is_empty()
            && let Some(rule) = self.rules.rule_for(&facts)?
        {
            resolved.rule = Some(rule);
            resolved.unmatched = false;
            return Ok(());
        }

        if let Some(slot) = self.slots.address {
            self.limits.check_address(slot, &facts, context)?;
        }

        let mut cache = RequestCache::new(calendars);
        let row = self.prepared.for_tier(facts.tier);
        for Candidate { index, has_conditions } in self.routing.limits_of_route(facts.matched) {
            let Some(limit) = self.limits.get(index) else { break };
            if has_conditions && !limit.scope.includes(&facts) {
                continue;
            }

            if let Some(prepared) = row.get(index)
                && prepared.append_to(charges, limit, &facts, context, &mut cache)
            {
                resolved.unmatched = false;
                limits.push(index as u16);
                continue;
            }

            match limit.charge_for_check(&facts, context, &mut cache) {
                Ok(Some(charge)) => {
                    resolved.has_zero_cost |=
                        limit.pricing.is_zero_cost(charge.effect, charge.cost);
                    charges.push(charge);
                }
                Ok(None) => {
                    // Otherwise the limit's tables leave out this request, so the limit does not
                    // match it.
                    resolved.unmatched &=
                        limit.mode != Mode::Off && !limit.pricing.is_zero_cost_for(&facts);
                    resolved.is_unbilled |= limit.may_miss_totals(&facts, context);
                    continue;
                }
                Err(ChargeError::Value(bad)) => {
                    resolved.unmatched = false;
                    let unusable =
                        handle_unusable_value(limit, index as u16, bad, &facts, context)?;
                    resolved.unusable_attribute = resolved.unusable_attribute.or(unusable);
                    continue;
                }
                Err(ChargeError::CostTooLarge(found)) => {
                    return Err(ResolveError::CostTooLarge { limit: index as u16, found });
                }
            }
            resolved.unmatched = false;
            limits.push(index as u16);
        }

        if self.limits.has_chains() {
            let request_charges =
                RequestCharges { count: charges.len() - resolved.charges_at, charges, limits };
            resolved.has_zero_cost |=
                self.limits.append_links(&facts, context, &mut cache, request_charges)?;
        }
        Ok(())
    }

    /// Resolves one request on the limits that the caller picked, by their indexes in
    /// [`Handle::limits`]. They are charged even if they are for other requests. Rules still come
    /// first. The request may lack both method and path.
    ///
    /// # Errors
    /// See [`ResolveError`]. Nothing is appended then.
    pub fn resolve_named(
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

    /// Resolves a request without prepared charges. After an error, the caller discards what this
    /// has appended.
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

        let Scratch { route, calendars } = scratch;
        let facts = self.facts_with_optional_route(request, context, route)?;
        if self.slots.declares_attributes() {
            self.check_indeterminate(Some(named), &facts, context)?;
        }

        let rule = self.rules.rule_for(&facts)?;
        let empty = Resolved::empty(charges_at, limits_at);
        let mut resolved = Resolved { unmatched: false, rule, tier: facts.tier, ..empty };
        if rule.is_some() {
            return Ok(resolved);
        }

        let mut cache = RequestCache::new(calendars);
        for &index in named {
            let Some(limit) = self.limits.get(usize::from(index)) else { continue };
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
                Err(error) => {
                    let unusable = handle_charge_error(limit, index, error, &facts, context)?;
                    resolved.unusable_attribute = resolved.unusable_attribute.or(unusable);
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

    /// Computes the facts of a request that may have neither method nor path.
    #[inline(always)]
    fn facts_with_optional_route<'a>(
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

    /// Does what [`Handle::resolve`] does, in far less time, if all limits are for all requests,
    /// their charges are prepared, and each counts by one attribute or has no counter. No override
    /// may change them. `value` gives the value in a slot, and `calendar` is
    /// [`Context::calendar`](crate::runtime::limit::charge::Context::calendar).
    ///
    /// `None`: the request needs [`Handle::resolve`]. The caller drops what was appended then.
    #[inline(always)]
    pub fn resolve_fast<'v>(
        &self,
        value: impl Fn(u16) -> Option<&'v [u8]>,
        costs: &[u64],
        calendar: UtcTime,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Option<()> {
        let is_plain = self.routing.index.all_apply_to_known
            && self.routing.router.is_none()
            && self.rules.scopes.is_empty()
            && self.account.is_none()
            && self.slots.declared.is_empty()
            && self.slots.address.is_none();
        if !is_plain {
            return None;
        }

        let tier = match self.tiers.slot {
            Some(slot) => value(slot).map_or(self.tiers.default, |name| self.tiers.index_of(name)),
            None => None,
        };
        let row = self.prepared.for_tier(tier);
        if row.is_empty() || !row.iter().all(|prepared| prepared.is_fast_path) {
            return None;
        }

        let mut last_hashed: Option<(u16, ValuesHash)> = None;
        for (index, prepared) in row.iter().enumerate() {
            let key = match (prepared.missing, last_hashed) {
                (MissingFields::Nothing, _) => Key::NONE,
                (_, Some((slot, hash))) if slot == prepared.key_slot => prepared.mask.key(hash),
                _ => {
                    let value = value(prepared.key_slot);
                    let value = value.filter(|value| value.len() <= KEY_VALUE_BYTES_MAX)?;
                    let hash = self.limits.get(index)?.keys.space.hash_one(value);
                    last_hashed = Some((prepared.key_slot, hash));
                    prepared.mask.key(hash)
                }
            };

            let window = match prepared.missing {
                MissingFields::KeyAndWindow(_) => {
                    Some(self.limits.fixed_window(index, calendar, scratch)?)
                }
                _ => None,
            };

            let amount = costs.get(usize::from(prepared.meter));
            let cost = cost_of(amount, prepared.charge.cost, prepared.default_cost).ok()?;
            prepared.complete(charges, key, cost, window);
            limits.push(index as u16);
        }
        Some(())
    }

    /// Resolves a report on the limits that count reports, or on those of them in `named`. Rules
    /// come first, so a request that bypasses the limits is not counted.
    ///
    /// # Errors
    /// See [`ResolveError`]. Nothing is appended then.
    pub fn resolve_report(
        &self,
        named: Option<&[u16]>,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<ResolvedReport, ResolveError> {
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
    ) -> Result<ResolvedReport, ResolveError> {
        let Scratch { route, calendars } = scratch;
        let facts = self.facts_with_optional_route(request, context, route)?;
        let is_named = named.is_some();
        if self.slots.declares_attributes() {
            let is_skipped =
                |limit: &Limit| self.malformed_number_for(limit, is_named, &facts).is_some();
            self.check_indeterminate_except(named, &facts, context, &is_skipped)?;
        }

        let rule = self.rules.rule_for(&facts)?;
        let empty = Resolved::empty(charges.len(), limits.len());
        let mut resolved = Resolved { unmatched: false, rule, tier: facts.tier, ..empty };
        let mut skipped = Vec::new();
        if rule.is_some() {
            return Ok(ResolvedReport { resolved, skipped });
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
                limit.charge_for_report(&facts, context, &mut cache)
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
        Ok(ResolvedReport { resolved, skipped })
    }

    /// Returns the attribute that keeps a limit from using a report, if there is one.
    fn reason_to_skip(&self, limit: &Limit, is_named: bool, facts: &Facts<'_>) -> Option<BadSlot> {
        // The first link of a chain decides for its fallbacks.
        let uses_reports =
            limit.charging.counts_reports() || limit.charging.is_cleared_by_reports();
        if !uses_reports || limit.chain.is_fallback {
            return None;
        }

        self.malformed_number_for(limit, is_named, facts)
            .or_else(|| self.malformed_number_in_fallbacks(limit, facts))
            .or_else(|| self.unusable_billing_attribute(limit, facts))
    }

    /// Returns a malformed number that decides how a chain divides the cost of a report.
    fn malformed_number_in_fallbacks(&self, limit: &Limit, facts: &Facts<'_>) -> Option<BadSlot> {
        if !limit.chain.is_split || !limit.scope.includes(facts) {
            return None;
        }
        self.limits.fallback_of(limit).find_map(|(_, next)| {
            self.malformed_number_for(next, false, facts)
                .or_else(|| self.malformed_number_in_fallbacks(next, facts))
        })
    }

    /// Returns a missing or malformed attribute that would make a report free on a limit that
    /// bills. For other limits, such an attribute just does not match.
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

        // A split chain also needs at least one of the attributes that its condition reads.
        let condition = condition.filter(|_| applies && limit.chain.is_split)?;
        let has_none = condition.attributes().all(|slot| facts.value(slot).is_none());
        let slot = condition.attributes().next().filter(|_| has_none)?;
        Some(BadSlot { slot, problem: ValueProblem::Missing })
    }

    /// Returns the status if it is missing, or is a word where the limit expects a number.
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

    /// Whether the limit could charge the report if the attribute in `slot` had another value. A
    /// report that the limit's `except` matches is free on purpose.
    fn could_charge(&self, limit: &Limit, slot: u16, facts: &Facts<'_>) -> bool {
        let report =
            PartialRequest { handle: self, facts, unknown: UnknownPart::Values(1 << slot) };
        let mut matchers = limit.charging.reports.iter().chain(&limit.scope.on);
        let could_cost = !limit.pricing.is_zero_cost_for(facts)
            || limit.pricing.attributes().any(|priced| priced == slot);

        could_cost
            && matchers.all(|matcher| report.matches(matcher) != Truth::No)
            && !limit.scope.except.matches(facts)
            && matches!(limit.capacity.quotas.find(facts), Ok(Some(Some(_))))
    }

    /// The price of a request at the limit with this index, which has made `charge` of it.
    pub fn price(
        &self,
        limit: u16,
        charge: &Charge,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Price {
        let limit = &self.limits[usize::from(limit)];
        let facts = self.subject_facts(request, context);
        let parts = limit.pricing.summands.iter();
        let parts =
            parts.map(|part| WeightedPart { meter: part.meter as u8, weight: part.weight(&facts) });
        let mut price = Price { weights: Weights::new(parts.collect()), ..Price::default() };

        if depends_on_route(limit, charge) {
            let mut scratch = Scratch::default();
            let facts = self.facts(request, context, &mut scratch.route).unwrap_or(facts);
            price.unit_cost =
                Some(limit.pricing.costs.find(&facts).ok().flatten().copied().unwrap_or(1));
            price.is_blocked = limit.is_blocked(charge, &facts, context);
        }
        price
    }

    /// The code of the rule that answers a request, or else the names of the limits that apply to
    /// it. A limit is named once for each window, so the request has at most that many charges.
    pub fn matching_names(&self, part: &RequestPart<'_>, context: &Context<'_>) -> Vec<&str> {
        let mut buffers = RouteBuffers::default();
        let facts = self.facts(&part.request, context, &mut buffers);
        let facts = facts.unwrap_or_else(|_| self.subject_facts(&part.request, context));

        let rule = self.rules.rule_for(&facts).ok().flatten();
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

/// Decides about a request that a limit could not make a charge for. An error denies the request.
#[inline(always)]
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

/// Decides about a request that has no usable value for a limit, which is given with its index. An
/// error denies the request.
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

impl Limits {
    /// The window of a limit whose calendar needs nothing from the request.
    #[inline(never)]
    fn fixed_window(
        &self,
        index: usize,
        now: UtcTime,
        scratch: &mut Scratch,
    ) -> Option<Boundaries> {
        let calendar = self.get(index)?.capacity.calendar.as_ref()?;
        calendar.window_at(&Facts::for_tier(None), now, &mut scratch.calendars).ok()
    }
}

/// Whether a [`Price`] has more than weights. A check costs nothing on a chain that counts reports,
/// but a reservation holds its estimate there.
fn depends_on_route(limit: &Limit, charge: &Charge) -> bool {
    if limit.charging.counts_reports() {
        return limit.chain.is_split;
    }
    limit.retention.keep.is_some() && matches!(charge.quota, Quota::Blocked(_))
}

/// The amounts of a prolongation or a settlement. A meter that is not in `at_least` is reserved
/// whole or not at all.
///
/// # Errors
/// The first name in `at_least` that is not in `costs`.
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

impl Limits {
    /// Completes the step from the resolved request. Each charge then costs the least that the
    /// client accepts. So if the table denies these charges, it would deny the reservation too.
    ///
    /// `price_at` gives the [`Handle::price`] for a position in `limits`. Few limits need it.
    pub fn complete_reservation(
        &self,
        step: &mut Step,
        charges: &mut [Charge],
        limits: &[u16],
        price_at: impl Fn(usize, &Charge) -> Price,
    ) {
        let Step::Reserve { amounts, terms, .. } = step else { return };
        terms.clear();
        for (position, (charge, limit)) in charges.iter_mut().zip(limits).enumerate() {
            let limit = &self[usize::from(*limit)];
            let needs_price = limit.pricing.has_weights() || depends_on_route(limit, charge);
            let Price { weights, unit_cost, is_blocked } =
                if needs_price { price_at(position, charge) } else { Price::default() };

            let mut limit_terms = ReservationTerms {
                weights,
                ..ReservationTerms::plain(limit.pricing.meter as u8, 0, limit.charging.unsettled)
            };
            let resolved_amount = limit_terms.amount(amounts, |requested| requested.amount.max(1));
            limit_terms.unit_cost = unit_cost.unwrap_or(charge.cost / resolved_amount.max(1));
            let min_amount = limit_terms.amount(amounts, |requested| requested.at_least);
            charge.cost = limit_terms.unit_cost.saturating_mul(min_amount).min(UNITS_MAX);

            // Even an estimate of 0 needs a limit that could pay its settlement.
            let is_empty_link =
                limit.chain.is_in_chain() && matches!(charge.quota, Quota::Blocked(_));
            if limit_terms.unit_cost > 0 && (charge.is_payment() || is_empty_link || is_blocked) {
                charge.cost = charge.cost.max(1);
            }
            terms.push(limit_terms);

            // An estimate has not been used yet, so it must fit.
            if charge.on == ChargeOn::Retroactive {
                charge.on = ChargeOn::Allow;
            } else if charge.on.is_retroactive() {
                *charge = charge.with_sharing(CostSharing::Split);
            }
            // A reservation is never delayed. It still takes a turn, so that its refund does not
            // shorten the queue of the requests that are.
            if limit.charging.delay.is_some() {
                charge.on = ChargeOn::Delay(MaxDelay::NONE);
            }
        }
    }
}

impl Meters {
    /// Begins a reservation of a request's costs. Returns its step, and the costs with which the
    /// request must be resolved. Like `costs`, `at_least` is indexed by meter. It may be shorter.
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
