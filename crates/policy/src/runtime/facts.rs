//! What a handle finds out about a request before it looks at limits: its route sets, its customer,
//! and the rule that answers it.

use crate::path::{normalize, normalize_method};
use crate::text::words::{Mode, RuleEffect};

use super::address::{self, UNKNOWN_ADDRESS};
use super::bytes::bytes_equal;
use super::carried::Unclear;
use super::charge::Context;
use super::handle::{AccountSlots, Handle};
use super::identities::{ACCOUNT, Identities};
use super::key::write_endpoint;
use super::request::{Facts, Recorded, Request, ValueProblem};
use super::resolve::{ResolveError, RouteBuffers};
use super::router::Router;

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
        if let Some(router) = &self.router {
            self.find_route(router, context, buffers, &mut facts)?;
        }
        if self.tier_slot.is_some() || self.account.is_some() {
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
        facts.method = router.normal_method(self.route_value(&facts.request, context, 0)?);
        facts.path = normalize(self.route_value(&facts.request, context, 1)?, path);
        router.matches(facts.method, facts.path, matched);
        facts.matched = matched;
        if self.has_endpoint_keys {
            write_endpoint(facts.method, facts.path, self.endpoint_case, endpoint);
            facts.endpoint = endpoint;
        }
        Ok(())
    }

    /// The method of a request as conditions and keys have it.
    pub(crate) fn normal_method<'m>(&self, method: &'m [u8]) -> &'m [u8] {
        self.router.as_ref().map_or(normalize_method(method), |router| router.normal_method(method))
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

    /// The value of an attribute in a request. For `account` and its attributes it is what was found.
    pub fn attribute<'f>(
        &'f self,
        slot: usize,
        request: &Request<'f>,
        identities: &'f Identities,
    ) -> Option<&'f [u8]> {
        let is_account =
            self.account.as_ref().is_some_and(|slots| usize::from(slots.account) == slot);
        let context = Context { identities: Some(identities), ..Context::default() };
        let is_recorded = || is_account || self.is_of_account(slot as u16);
        let found =
            || is_recorded().then(|| self.subject_facts(request, &context).value(slot as u16))?;
        request.values.get(slot).copied().flatten().or_else(found)
    }

    /// The account and the tier of a request, as far as the policy reads them.
    pub fn account_and_tier<'f>(
        &'f self,
        request: &Request<'f>,
        identities: &'f Identities,
    ) -> [Option<&'f [u8]>; 2] {
        let context = Context { identities: Some(identities), ..Context::default() };
        let facts = self.subject_facts(request, &context);
        let account = facts.account.or_else(|| request.value(self.slot(ACCOUNT)? as u16));
        [account.filter(|name| Unclear::of_marker(name).is_none()), facts.tier_name]
    }

    #[inline]
    pub(crate) fn unrouted<'f>(&'f self, request: &Request<'f>) -> Facts<'f> {
        Facts {
            request: *request,
            matched: self.known_sets.bits(),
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
        let mut tier = self.tier_slot.and_then(|slot| request.value(slot));
        if let Some(slots) = &self.account {
            facts.account_slot = Some(slots.account);
            facts.account = request.value(slots.account);
            if !slots.attributes.is_empty() {
                let attributes = &*slots.attributes;
                let identities = context.identities;
                facts.recorded = Some(Recorded { attributes, identities });
            }
            let is_complete = facts.account.is_some() && tier.is_some();
            if let Some(identities) = context.identities.filter(|_| !is_complete) {
                let found = slots.identities.iter().find_map(|(slot, _, hasher)| {
                    let value = request.value(*slot)?;
                    match slots.address == Some(*slot) {
                        true => identities.find_address(hasher, value),
                        false => identities.find(hasher, value),
                    }
                });
                // What the request says wins over what was recorded.
                facts.account = facts.account.or(found.map(|found| found.account));
                let of_account = || identities.find(&slots.accounts, facts.account?)?.tier;
                // Earlier releases, which recorded this tier, used it only with a slot for accounts.
                let of_identity = || {
                    let found = found.filter(|_| slots.account != AccountSlots::NO_SLOT)?;
                    found.tier.filter(|_| facts.account == Some(found.account))
                };
                tier = tier.or_else(of_account).or_else(of_identity);
            }
        }
        facts.names_tier = tier.is_some();
        facts.tier = match tier {
            Some(name) => self.tier_named(name),
            None => self.tier_default,
        };
        let tier = facts.tier.and_then(|tier| self.tiers.get(usize::from(tier)));
        facts.tier_name = tier.map(|tier| tier.name.as_bytes());
    }

    pub(super) fn tier_named(&self, name: &[u8]) -> Option<u16> {
        let index = self.tiers.iter().position(|tier| bytes_equal(tier.name.as_bytes(), name));
        index.map(|index| index as u16)
    }

    /// The tier that the request names, or else the default tier.
    pub(crate) fn tier_of(&self, request: &Request<'_>) -> Option<u16> {
        match request.value(self.tier_slot?) {
            Some(name) => self.tier_named(name),
            None => self.tier_default,
        }
    }

    /// The first rule that is for this request. Fails if a rule needs an address that is unreadable.
    #[inline]
    pub(crate) fn rule_for(&self, facts: &Facts<'_>) -> Result<Option<u16>, ResolveError> {
        if let Some(slot) = self.address_slot
            && facts.value(slot).is_some_and(|value| address::parse(value).is_none())
        {
            return self.rule_without_address(slot, facts);
        }
        let fits = |(when, unless): &(Option<super::matcher::Matcher>, super::matcher::Matcher)| {
            when.as_ref().is_none_or(|when| when.holds(facts)) && !unless.holds(facts)
        };
        Ok(self.rule_matchers.iter().position(fits).map(|index| index as u16))
    }

    /// An unreadable address may be any address. So it evades no `deny`, and earns no `bypass`.
    #[cold]
    fn rule_without_address(
        &self,
        slot: u16,
        facts: &Facts<'_>,
    ) -> Result<Option<u16>, ResolveError> {
        for (index, (rule, (when, unless))) in (0..).zip(self.rules.iter().zip(&self.rule_matchers))
        {
            let fits = when.as_ref().is_none_or(|when| when.holds(facts));
            let may_fit = when.as_ref().is_none_or(|when| when.holds_for_some_address(facts));
            match rule.effect {
                RuleEffect::Deny if unless.holds(facts) => {}
                RuleEffect::Deny if fits => return Ok(Some(index)),
                RuleEffect::Deny if may_fit => {
                    let found = ValueProblem::Invalid;
                    return Err(ResolveError::BadAttribute { limit: None, slot, found });
                }
                RuleEffect::Bypass if fits && !unless.holds_for_some_address(facts) => {
                    return Ok(Some(index));
                }
                _ => {}
            }
        }
        Ok(None)
    }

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
        let needs = self.limits.iter().position(|limit| {
            let needs = match &limit.on {
                Some(on) if !on.holds(facts) => on.holds_for_some_address(facts),
                _ => limit
                    .quotas
                    .attributes()
                    .chain(limit.cost_attributes())
                    .any(|read| read == slot),
            };
            needs && !limit.except.holds(facts) && limit.mode_for(facts, context) == Mode::Enforce
        });
        let limit = needs.map(|index| index as u16);
        let found = ValueProblem::Invalid;
        limit.map_or(Ok(()), |_| Err(ResolveError::BadAttribute { limit, slot, found }))
    }

    /// The method or the target. Each frontend has a maximum for what it reads, and here is none:
    /// a limit must not fail because a client makes its path longer.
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
