//! What a handle finds out about a request before it looks at limits: its route sets and its
//! customer.
//!
//! For `GET /orders` with `api_key=k1`, the [`Facts`] may say that the route is in the class
//! `read`, and that the key is recorded for the account `acme` in the tier `pro`.

use crate::path::normalize;
use crate::text::words::{Mode, RuleEffect};

use super::address::UNKNOWN_ADDRESS;
use super::carried::Unclear;
use super::charge::Context;
use super::handle::Handle;
use super::identities::{ACCOUNT, Identities};
use super::key::write_endpoint;
use super::limits::Limits;
use super::request::{Facts, METHOD_SLOT, PATH_SLOT, Recorded, Request, ValueProblem};
use super::resolved::ResolveError;
use super::router::Router;
use super::scratch::RouteBuffers;

/// Whose request it is.
#[derive(Clone, Copy, Debug)]
pub struct AccountAndTier<'a> {
    /// Name of the account.
    pub account: Option<&'a [u8]>,
    /// Name of the tier.
    pub tier: Option<&'a [u8]>,
}

impl Handle {
    /// Finds the route sets and the customer of a request.
    #[inline(always)]
    pub(crate) fn facts<'f>(
        &'f self,
        request: &Request<'f>,
        context: &Context<'f>,
        buffers: &'f mut RouteBuffers,
    ) -> Result<Facts<'f>, ResolveError> {
        let mut facts = self.unrouted(request);
        if let Some(router) = &self.routing.router {
            self.find_route(router, context, buffers, &mut facts)?;
        }
        if self.tiers.slot.is_some() || self.account.is_some() {
            self.find_subject(request, context, &mut facts);
        }
        Ok(facts)
    }

    #[inline(never)]
    fn find_route<'f>(
        &self,
        router: &Router,
        context: &Context<'_>,
        RouteBuffers { path, endpoint, matched }: &'f mut RouteBuffers,
        facts: &mut Facts<'f>,
    ) -> Result<(), ResolveError> {
        facts.method =
            router.normal_method(self.route_value(&facts.request, context, METHOD_SLOT)?);
        facts.path = normalize(self.route_value(&facts.request, context, PATH_SLOT)?, path);

        router.matches(facts.method, facts.path, matched);
        facts.matched = matched;
        if self.routing.has_endpoint_keys {
            write_endpoint(facts.method, facts.path, self.routing.endpoint_case, endpoint);
            facts.endpoint = endpoint;
        }
        Ok(())
    }

    /// Finds the customer of a request, but not its route sets.
    pub(crate) fn subject_facts<'f>(
        &'f self,
        request: &Request<'f>,
        context: &Context<'f>,
    ) -> Facts<'f> {
        let mut facts = self.unrouted(request);
        self.find_subject(request, context, &mut facts);
        facts
    }

    /// The value of an attribute in a request. For `account` and its attributes it is what was
    /// found.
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
        if !is_account && !self.is_of_account(slot as u16) {
            return None;
        }

        let context = Context { identities: Some(identities), ..Context::default() };
        self.subject_facts(request, &context).value(slot as u16)
    }

    /// The account and the tier of a request, as far as the policy reads them.
    pub fn account_and_tier<'f>(
        &'f self,
        request: &Request<'f>,
        identities: &'f Identities,
    ) -> AccountAndTier<'f> {
        let context = Context { identities: Some(identities), ..Context::default() };
        let facts = self.subject_facts(request, &context);
        let account = facts.account.or_else(|| request.value(self.slot(ACCOUNT)? as u16));
        let account = account.filter(|name| Unclear::of_marker(name).is_none());

        AccountAndTier { account, tier: facts.tier_name }
    }

    /// The facts of a request before its route and its customer are found.
    #[inline]
    pub(crate) fn unrouted<'f>(&'f self, request: &Request<'f>) -> Facts<'f> {
        Facts {
            request: *request,
            matched: self.routing.known_sets.bits(),
            method: &[],
            path: &[],
            endpoint: &[],
            limits: Some(&self.limits),
            tier: None,
            tier_name: None,
            names_tier: false,
            account_slot: None,
            account: None,
            recorded: None,
        }
    }

    /// Finds the account and the tier. The request names them, or it brings an identity that was
    /// recorded for an account.
    fn find_subject<'f>(
        &'f self,
        request: &Request<'f>,
        context: &Context<'f>,
        facts: &mut Facts<'f>,
    ) {
        let mut tier = self.tiers.slot.and_then(|slot| request.value(slot));
        if let Some(slots) = &self.account {
            facts.account_slot = Some(slots.account);
            facts.account = request.value(slots.account);
            if !slots.attributes.is_empty() {
                let attributes = &*slots.attributes;
                let identities = context.identities;
                facts.recorded = Some(Recorded { attributes, identities });
            }

            let is_complete = facts.account.is_some() && tier.is_some();
            if !is_complete && let Some(identities) = context.identities {
                // What the request says wins over what was recorded.
                let identified = slots.identify(request, identities);
                facts.account = facts.account.or(identified.map(|found| found.account));
                tier = tier.or_else(|| slots.recorded_tier(facts.account?, identified, identities));
            }
        }

        facts.names_tier = tier.is_some();
        facts.tier = match tier {
            Some(name) => self.tiers.index_of(name),
            None => self.tiers.default,
        };
        let tier = facts.tier.and_then(|tier| self.tiers.get(usize::from(tier)));
        facts.tier_name = tier.map(|tier| tier.name.as_bytes());
    }

    /// The method or the target. Its length is not checked here, because a limit must not fail when
    /// a client makes its path longer. Each frontend has its own maximum for what it reads.
    fn route_value<'r>(
        &self,
        request: &Request<'r>,
        context: &Context<'_>,
        slot: u16,
    ) -> Result<&'r [u8], ResolveError> {
        match request.value(slot) {
            Some(value) => Ok(value),
            None if self.can_deny(context) => {
                let found = ValueProblem::Missing;
                Err(ResolveError::BadAttribute { limit: None, slot, found })
            }
            None => Ok(&[]),
        }
    }

    /// Whether the API denies any requests. If it does, one without a route must not pass, because
    /// it would evade whatever is for its route.
    #[cold]
    fn can_deny(&self, context: &Context<'_>) -> bool {
        let facts = Facts::of_tier(None);
        self.rules.iter().any(|rule| rule.effect == RuleEffect::Deny)
            || self.limits.iter().any(|limit| limit.mode_for(&facts, context) == Mode::Enforce)
    }
}

impl Limits {
    /// Fails if the client's address is unknown, and would choose an enforced limit or its quota.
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
            let mut choosing = limit.capacity.quotas.attributes().chain(limit.pricing.attributes());
            let needs_address = match &limit.scope.on {
                Some(on) if !on.matches(facts) => on.matches_for_some_address(facts),
                _ => choosing.any(|read| read == slot),
            };

            if needs_address
                && !limit.scope.except.matches(facts)
                && limit.mode_for(facts, context) == Mode::Enforce
            {
                let found = ValueProblem::Invalid;
                return Err(ResolveError::BadAttribute { limit: Some(index), slot, found });
            }
        }
        Ok(())
    }
}
