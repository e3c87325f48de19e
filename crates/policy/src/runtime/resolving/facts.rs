//! Derives a request's facts, and checks that they are sufficient for a decision.
//!
//! The [`Facts`] are the request's attributes plus what follows from them. For `GET /orders` with
//! `api_key=k1`, they might say that the route is in the class `read`, and that the key belongs to
//! the account `acme` in the tier `pro`.
//!
//! # Declared attributes
//!
//! The attributes that an API declares are extracted and normalized once, when the request arrives,
//! so keys, conditions, tables, identities and replies all see the same value. The operation is
//! idempotent.
//!
//! An attribute is *indeterminate* if it was sent but has no single usable value, for example
//! because it is ambiguous or malformed. Treating such an attribute as absent would let a client
//! evade a limit. The request is therefore rejected, but only if a rule or an enforced limit
//! depends on the attribute.
//!
//! # Partial routes
//!
//! A request that has only a method or only a path can be decided if the missing half makes no
//! difference. `GET *` needs no path, and `POST /login` needs no method if the request has a
//! different path.

use crate::path::normalize;
use crate::range::is_malformed_number;
use crate::runtime::attributes::address::UNKNOWN_ADDRESS;
use crate::runtime::attributes::declared::RawAttribute;
use crate::runtime::attributes::extract::Indeterminate;
use crate::runtime::attributes::identities::{ACCOUNT, Identities};
use crate::runtime::attributes::request::{
    BadSlot, Facts, METHOD_SLOT, PATH_SLOT, RecordedAttributes, Request, RequestPart, ValueProblem,
};
use crate::runtime::attributes::resolved::ResolveError;
use crate::runtime::handle::Handle;
use crate::runtime::handle::limits::Limits;
use crate::runtime::handle::slots::Slots;
use crate::runtime::limit::Limit;
use crate::runtime::limit::calendar::CalendarWindow;
use crate::runtime::limit::charge::Context;
use crate::runtime::limit::key::{KeyPart, write_endpoint};
use crate::runtime::limit::scratch::RouteBuffers;
use crate::runtime::matching::matcher::Matcher;
use crate::runtime::matching::router::Router;
use crate::runtime::matching::rules::RuleScope;
use crate::runtime::matching::values::Choice;
use crate::text::keywords::{Mode, RuleEffect};

use super::partial_request::{PartialRequest, Truth, UnknownPart};

#[derive(Clone, Copy, Debug)]
pub struct AccountAndTier<'a> {
    pub account: Option<&'a [u8]>,
    pub tier: Option<&'a [u8]>,
}

impl Handle {
    /// Derives the request's facts. Fails if the method or path is required but missing.
    #[inline]
    pub(crate) fn facts<'f>(
        &'f self,
        request: &Request<'f>,
        context: &Context<'f>,
        buffers: &'f mut RouteBuffers,
    ) -> Result<Facts<'f>, ResolveError> {
        let mut facts = self.initial_facts(request);
        self.complete_facts(&mut facts, context, buffers)?;
        Ok(facts)
    }

    /// Adds the route, the account and the tier to the [initial facts](Self::initial_facts).
    #[inline(always)]
    pub(super) fn complete_facts<'f>(
        &'f self,
        facts: &mut Facts<'f>,
        context: &Context<'f>,
        buffers: &'f mut RouteBuffers,
    ) -> Result<(), ResolveError> {
        if let Some(router) = &self.routing.router {
            self.resolve_route(router, context, buffers, facts)?;
        }
        if self.tiers.slot.is_some() || self.account.is_some() {
            self.resolve_subject(context, facts);
        }
        Ok(())
    }

    #[inline(never)]
    fn resolve_route<'f>(
        &self,
        router: &Router,
        context: &Context<'_>,
        RouteBuffers { path, endpoint, matched }: &'f mut RouteBuffers,
        facts: &mut Facts<'f>,
    ) -> Result<(), ResolveError> {
        facts.method =
            router.normalize_method(self.route_value(&facts.request, context, METHOD_SLOT)?);
        facts.path = normalize(self.route_value(&facts.request, context, PATH_SLOT)?, path);

        router.mark_matches(facts.method, facts.path, matched);
        facts.matched = matched;
        if self.routing.has_endpoint_keys {
            write_endpoint(facts.method, facts.path, self.routing.endpoint_case, endpoint);
            facts.endpoint = endpoint;
        }
        Ok(())
    }

    /// Derives the account and the tier, without routing the request.
    pub(crate) fn subject_facts<'f>(
        &'f self,
        request: &Request<'f>,
        context: &Context<'f>,
    ) -> Facts<'f> {
        let mut facts = self.initial_facts(request);
        self.resolve_subject(context, &mut facts);
        facts
    }

    /// Returns the value of the attribute in `slot`, from the request or else from the identity
    /// records.
    pub fn attribute<'f>(
        &'f self,
        slot: usize,
        request: &Request<'f>,
        identities: &'f Identities,
    ) -> Option<&'f [u8]> {
        if let Some(value) = request.values.get(slot).copied().flatten() {
            return Some(value);
        }

        let is_account =
            self.account.as_ref().is_some_and(|slots| usize::from(slots.account) == slot);
        if !is_account && !self.is_account_attribute(slot as u16) {
            return None;
        }

        let context = Context { identities: Some(identities), ..Context::default() };
        self.subject_facts(request, &context).value(slot as u16)
    }

    /// Returns whether [`Self::account_and_tier`] can return anything.
    #[inline]
    pub fn has_account_or_tier(&self) -> bool {
        self.has_account_or_tier
    }

    /// Returns the request's account and tier, each only if the policy reads it.
    pub fn account_and_tier<'f>(
        &'f self,
        request: &Request<'f>,
        identities: &'f Identities,
    ) -> AccountAndTier<'f> {
        let context = Context { identities: Some(identities), ..Context::default() };
        let facts = self.subject_facts(request, &context);
        let account = facts.account.or_else(|| request.value(self.slot(ACCOUNT)? as u16));
        let account = account.filter(|name| Indeterminate::from_marker(name).is_none());

        AccountAndTier { account, tier: facts.tier_name }
    }

    /// Returns the facts before the route, account and tier are resolved.
    #[inline]
    pub(crate) fn initial_facts<'f>(&'f self, request: &Request<'f>) -> Facts<'f> {
        Facts {
            request: *request,
            matched: self.routing.known_sets.words(),
            method: &[],
            path: &[],
            endpoint: &[],
            limits: Some(&self.limits),
            tier: None,
            tier_name: None,
            specifies_tier: false,
            account_slot: None,
            account: None,
            recorded: None,
        }
    }

    /// Resolves the account and the tier. Values in the request take precedence over identity
    /// records.
    fn resolve_subject<'f>(&'f self, context: &Context<'f>, facts: &mut Facts<'f>) {
        let request = &{ facts.request };
        let mut tier = self.tiers.slot.and_then(|slot| request.value(slot));
        if let Some(slots) = &self.account {
            facts.account_slot = Some(slots.account);
            facts.account = request.value(slots.account);
            if !slots.attributes.is_empty() {
                let attributes = &*slots.attributes;
                let identities = context.identities;
                facts.recorded = Some(RecordedAttributes { attributes, identities });
            }

            let is_complete = facts.account.is_some() && tier.is_some();
            if !is_complete && let Some(identities) = context.identities {
                let identified = slots.identify(request, identities);
                facts.account = facts.account.or(identified.map(|found| found.account));
                tier = tier.or_else(|| slots.recorded_tier(facts.account?, identified, identities));
            }
        }

        facts.specifies_tier = tier.is_some();
        facts.tier = match tier {
            Some(name) => self.tiers.index_of(name),
            None => self.tiers.default,
        };
        let tier = facts.tier.and_then(|tier| self.tiers.get(usize::from(tier)));
        facts.tier_name = tier.map(|tier| tier.name.as_bytes());
    }

    /// Returns the method or the request target. A missing value is an error only if the API can
    /// deny requests, and is otherwise treated as empty.
    ///
    /// The length is not checked, because a client must not be able to make a limit fail by padding
    /// the path. Each frontend bounds what it reads.
    #[inline(always)]
    fn route_value<'r>(
        &self,
        request: &Request<'r>,
        context: &Context<'_>,
        slot: u16,
    ) -> Result<&'r [u8], ResolveError> {
        match request.value(slot) {
            Some(value) => Ok(value),
            None if self.can_deny(context) => {
                let problem = ValueProblem::Missing;
                Err(ResolveError::BadAttribute { limit: None, slot, problem })
            }
            None => Ok(&[]),
        }
    }

    /// Returns whether the API has a deny rule or an enforced limit, which a request could evade by
    /// omitting its route.
    #[cold]
    fn can_deny(&self, context: &Context<'_>) -> bool {
        let facts = Facts::for_tier(None);
        let has_deny_rule = self.rules.iter().any(|rule| rule.effect == RuleEffect::Deny);
        (has_deny_rule && !self.allows_all(context))
            || self.limits.iter().any(|limit| limit.mode_for(&facts, context) == Mode::Enforce)
    }

    /// Fails if a rule or an enforced limit depends on an indeterminate attribute or a malformed
    /// number. `named` restricts the check to the limits that the caller named.
    #[inline(never)]
    pub(in crate::runtime) fn check_indeterminate(
        &self,
        named: Option<&[u16]>,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> Result<(), ResolveError> {
        self.check_indeterminate_except(named, facts, context, &|_| false)
    }

    pub(super) fn check_indeterminate_except(
        &self,
        named: Option<&[u16]>,
        facts: &Facts<'_>,
        context: &Context<'_>,
        is_ignored: &dyn Fn(&Limit) -> bool,
    ) -> Result<(), ResolveError> {
        if let Some(slot) = self.slots.malformed_number(facts) {
            let request = PartialRequest { handle: self, facts, unknown: UnknownPart::Values(0) };
            if let Some(value_consumer) = request.first_affected(named, context, is_ignored) {
                return Err(value_consumer.to_error(slot, ValueProblem::Invalid));
            }
        }

        // The slots must be unknown together. Otherwise a condition on two of them would be decided
        // by comparing the marker value in one.
        let mut slots = 0;
        for BadSlot { slot, problem } in self.slots.indeterminate_slots(facts) {
            slots |= 1 << slot;
            let request =
                PartialRequest { handle: self, facts, unknown: UnknownPart::Values(slots) };
            if let Some(value_consumer) = request.first_affected(named, context, is_ignored) {
                return Err(value_consumer.to_error(slot, problem));
            }
        }
        Ok(())
    }

    /// Returns the slot of a malformed number, if one of the limit's ranges depends on that number.
    /// If `is_named`, the limit applies regardless of its scope.
    pub(super) fn malformed_number_for(
        &self,
        limit: &Limit,
        is_named: bool,
        facts: &Facts<'_>,
    ) -> Option<BadSlot> {
        let slot = self.slots.malformed_number(facts)?;
        let request = PartialRequest { handle: self, facts, unknown: UnknownPart::Values(0) };
        let applies = if is_named { Truth::Yes } else { request.applies(limit) };
        let problem = ValueProblem::Invalid;
        request.affects(limit, applies).then_some(BadSlot { slot, problem })
    }

    /// Returns whether the policy compares `slot` with a range, or scales a quota by it.
    pub(in crate::runtime) fn is_number(&self, slot: u16) -> bool {
        self.slots.range_slots.contains(&slot)
            || self.limits.iter().any(|limit| limit.capacity.is_scaled_by(slot))
    }

    /// Returns the first indeterminate attribute that `limit` reads or tests.
    pub(in crate::runtime) fn indeterminate_slot_for(
        &self,
        limit: &Limit,
        facts: &Facts<'_>,
    ) -> Option<BadSlot> {
        self.slots.indeterminate_slots(facts).find(|BadSlot { slot, .. }| {
            let request =
                PartialRequest { handle: self, facts, unknown: UnknownPart::Values(1 << slot) };
            request.is_read_by(limit)
                || limit.matchers().any(|matcher| request.is_tested_by(matcher))
        })
    }

    /// Returns the indexes of the limits that apply to a request that has a method or a path, but
    /// not both. The caller checks those limits with an empty value for the missing half.
    ///
    /// Returns `None` if a rule or an enforced limit needs the missing half. The request must then
    /// be denied.
    pub fn limits_for_partial_route(
        &self,
        part: &RequestPart<'_>,
        context: &Context<'_>,
    ) -> Option<Vec<u16>> {
        let router = self.routing.router.as_ref()?;
        let lacks_method = part.request.value(METHOD_SLOT).is_none();
        let missing_slot = if lacks_method { METHOD_SLOT } else { PATH_SLOT };
        let mut values = part.request.values.to_vec();
        *values.get_mut(usize::from(missing_slot))? = Some(&[]);

        let mut buffers = RouteBuffers::default();
        let request = Request { values: &values, ..part.request };
        let facts = self.facts(&request, context, &mut buffers).ok()?;

        let unknown = if lacks_method {
            UnknownPart::Method(router.method_dependent_sets(facts.path))
        } else {
            UnknownPart::Path(router.path_dependent_sets(facts.method))
        };
        let partial = PartialRequest { handle: self, facts: &facts, unknown };

        let rule_for_empty_value = self.rule_for(&facts, context).ok()?.map(usize::from);
        for (index, RuleScope { when, unless }) in self.rules.scopes.iter().enumerate() {
            let denies = self.rules[index].effect == RuleEffect::Deny;
            match partial.matches_unless(when.as_ref(), unless) {
                Truth::Yes if !denies => return Some(Vec::new()),
                _ if self.allows_all(context) => {}
                Truth::Yes => return Some(Vec::new()),
                // The empty value must neither evade a deny rule nor earn a bypass.
                Truth::Maybe if denies || rule_for_empty_value == Some(index) => return None,
                Truth::No | Truth::Maybe => {}
            }
        }

        let mut found = Vec::new();
        for (limit, index) in self.limits.iter().zip(0..) {
            let applies = match part.limits {
                Some(named) => Truth::from(named.contains(&index)),
                None if limit.chain.is_fallback => Truth::No,
                None => partial.applies(limit),
            };
            if applies == Truth::No {
                continue;
            }

            let needs_other_half = applies == Truth::Maybe
                || partial.has_uncertain_routes(limit)
                || key_depends_on_unknown(&partial, limit);
            if !needs_other_half {
                found.push(index);
            } else if limit.mode_on_problem(ValueProblem::Missing, &facts, context) == Mode::Enforce
            {
                return None;
            }
        }
        Some(found)
    }
}

impl Limits {
    /// Fails if the client address is unknown, and an enforced limit needs the address for its
    /// scope, quota or cost.
    #[inline(never)]
    pub(super) fn check_address(
        &self,
        slot: u16,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> Result<(), ResolveError> {
        if facts.value(slot) != Some(UNKNOWN_ADDRESS) {
            return Ok(());
        }

        for (index, limit) in (0..).zip(self) {
            let mut table_attributes =
                limit.capacity.quotas.attributes().chain(limit.pricing.attributes());
            let needs_address = match &limit.scope.on {
                Some(on) if !on.matches(facts) => on.matches_for_some_address(facts),
                _ => table_attributes.any(|read| read == slot),
            };

            if needs_address
                && !limit.scope.except.matches(facts)
                && limit.mode_for(facts, context) == Mode::Enforce
            {
                let problem = ValueProblem::Invalid;
                return Err(ResolveError::BadAttribute { limit: Some(index), slot, problem });
            }
        }
        Ok(())
    }
}

impl Slots {
    /// Returns the first slot that is compared with a range but does not hold a number.
    /// Indeterminate attributes are reported separately.
    fn malformed_number(&self, facts: &Facts<'_>) -> Option<u16> {
        self.range_slots.iter().copied().find(|slot| {
            let value = facts.value(*slot).unwrap_or_default();
            let is_marked = self.declaration_at((*slot).into()).is_some()
                && Indeterminate::from_marker(value).is_some();
            is_malformed_number(value) && !is_marked
        })
    }

    fn indeterminate_slots(&self, facts: &Facts<'_>) -> impl Iterator<Item = BadSlot> {
        (0..self.len() as u16).filter_map(move |slot| {
            self.declaration_at(slot.into())?;
            Some(match Indeterminate::from_marker(facts.request.value(slot)?)? {
                Indeterminate::Ambiguous | Indeterminate::List => {
                    BadSlot { slot, problem: ValueProblem::Ambiguous }
                }
                Indeterminate::Malformed => BadSlot { slot, problem: ValueProblem::Invalid },
            })
        })
    }

    /// Appends the value of the attribute in `slot` to `out`, extracting and normalizing it as
    /// declared. `buffer` is scratch space.
    ///
    /// Returns false if the attribute is absent. Carriers, such as whole cookies and tokens, are
    /// never copied.
    pub fn write_value(
        &self,
        slot: usize,
        request: &Request<'_>,
        buffer: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> bool {
        let value = request.value(slot as u16);
        let Some(attribute) = self.declaration_at(slot) else {
            let is_attribute = || self.get(slot).is_some_and(|slot| !slot.is_carrier());
            let value = value.filter(|_| is_attribute());
            out.extend_from_slice(value.unwrap_or_default());
            return value.is_some();
        };

        let carrier = attribute.origin.as_ref().and_then(|origin| self.index_of(origin.carrier()?));
        let carrier = carrier.and_then(|slot| request.value(slot as u16));
        let target = if self.has_route { request.value(PATH_SLOT) } else { None };
        attribute.write(RawAttribute { value, carrier, target }, buffer, out)
    }

    /// Calls `f` with a copy of `request` in which the declared attributes have been extracted and
    /// normalized. This allocates, so it is not for the hot path.
    pub fn with_attributes<R>(
        &self,
        request: &Request<'_>,
        f: impl FnOnce(&Request<'_>) -> R,
    ) -> R {
        if !self.declares_attributes() {
            return f(request);
        }

        let mut buffer = Vec::new();
        let mut values = Vec::with_capacity(self.len());
        for slot in 0..self.len() {
            let mut value = Vec::new();
            let has_value = self.write_value(slot, request, &mut buffer, &mut value);
            values.push(has_value.then_some(value));
        }

        let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
        f(&Request { values: &values, costs: request.costs })
    }
}

/// The rule or limit that needs an attribute's value.
#[derive(Clone, Copy)]
enum ValueConsumer {
    Rule,
    Limit(u16),
}

impl ValueConsumer {
    fn to_error(self, slot: u16, problem: ValueProblem) -> ResolveError {
        let limit = match self {
            Self::Rule => None,
            Self::Limit(index) => Some(index),
        };
        ResolveError::BadAttribute { limit, slot, problem }
    }
}

impl PartialRequest<'_> {
    /// Returns the first rule or enforced limit whose outcome depends on the unknown values.
    fn first_affected(
        &self,
        named: Option<&[u16]>,
        context: &Context<'_>,
        is_ignored: &dyn Fn(&Limit) -> bool,
    ) -> Option<ValueConsumer> {
        if self.handle.allows_all(context) {
            return None;
        }

        for RuleScope { when, unless } in &self.handle.rules.scopes {
            match self.matches_unless(when.as_ref(), unless) {
                // This rule decides the request, so no limit is evaluated.
                Truth::Yes => return None,
                Truth::No => {}
                Truth::Maybe => return Some(ValueConsumer::Rule),
            }
        }

        for (index, limit) in (0..).zip(&self.handle.limits) {
            let applies = match named {
                Some(named) => Truth::from(named.contains(&index)),
                None => self.applies(limit),
            };
            if self.affects(limit, applies)
                && limit.mode_for(self.facts, context) == Mode::Enforce
                && !is_ignored(limit)
            {
                return Some(ValueConsumer::Limit(index));
            }
        }
        None
    }

    /// Returns whether the unknown values could change what `limit` charges.
    fn affects(&self, limit: &Limit, applies: Truth) -> bool {
        let depends_on_unknown = match applies {
            Truth::Yes => self.is_read_by(limit) || self.needs_malformed_number(limit),
            Truth::No => false,
            Truth::Maybe => true,
        };
        depends_on_unknown && !self.is_certainly_free(limit)
    }

    /// Returns whether the limit's cost is zero, whatever the unknown values are.
    fn is_certainly_free(&self, limit: &Limit) -> bool {
        limit.pricing.is_zero_cost_check(self.facts)
            && limit.pricing.costs.choices_for(self.facts).all(|choice| self.is_certain(choice))
    }

    /// Returns whether `choice` selects its entry without reading an unknown value.
    fn is_certain(&self, choice: &Choice) -> bool {
        match choice {
            Choice::Tier { .. } => !self.is_tier_indeterminate(),
            Choice::Attribute { slot, .. } => {
                !self.is_indeterminate(*slot) && !choice.has_malformed_number(self.facts)
            }
            Choice::Routes { .. } => true,
        }
    }

    /// Returns whether a malformed number would select the limit's quota or cost, or decide whether
    /// a report counts.
    fn needs_malformed_number(&self, limit: &Limit) -> bool {
        let facts = self.facts;
        let weights =
            limit.pricing.summands.iter().flat_map(|summand| summand.weights.choices_for(facts));
        let tables =
            limit.capacity.quotas.choices_for(facts).chain(limit.pricing.costs.choices_for(facts));
        tables.chain(weights).any(|table| table.has_malformed_number(facts))
            || limit.charging.reports.iter().any(|reports| self.matches(reports) == Truth::Maybe)
    }

    /// Returns whether the limit's key, calendar, quota, cost or report conditions read an
    /// indeterminate value.
    fn is_read_by(&self, limit: &Limit) -> bool {
        let key_slots = limit.keys.parts.iter().filter_map(KeyPart::slot);
        let calendar_slots = limit.capacity.calendar.iter().flat_map(CalendarWindow::slots);
        let table_slots = limit.capacity.quotas.attributes().chain(limit.pricing.attributes());
        let mut slots = key_slots.chain(calendar_slots).chain(table_slots);
        let reads_tier = limit.capacity.quotas.reads_tier() || limit.pricing.reads_tier();

        slots.any(|slot| self.is_indeterminate(slot))
            || (reads_tier && self.is_tier_indeterminate())
            || limit
                .charging
                .reports
                .iter()
                .chain(&limit.charging.clears)
                .any(|reports| self.is_tested_by(reports))
    }

    fn is_tested_by(&self, matcher: &Matcher) -> bool {
        matcher.attributes().any(|slot| self.is_indeterminate_in_conditions(slot))
            || (matcher.reads_tier() && self.is_tier_indeterminate())
    }
}

/// Returns whether the limit's key depends on the missing half of the route.
fn key_depends_on_unknown(partial: &PartialRequest<'_>, limit: &Limit) -> bool {
    limit.keys.parts.iter().any(|part| match part {
        KeyPart::Endpoint => true,
        KeyPart::Method => matches!(partial.unknown, UnknownPart::Method(_)),
        KeyPart::Path => matches!(partial.unknown, UnknownPart::Path(_)),
        part => part.sets().into_iter().any(|set| partial.is_set_uncertain(set)),
    })
}
