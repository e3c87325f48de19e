//! Warnings about overrides that are valid but probably do not do what the operator intends.

use tollkeeper_engine::charge::LimitId;

use crate::compiled::Policy;
use crate::runtime::key::KeyPart;
use crate::runtime::key::matches_name;
use crate::runtime::limit::Limit;
use crate::runtime::overrides::Overrides;
use crate::text::keywords::{Mode, RuleEffect};

use super::override_records::{OverrideRecord, StoredOverride};

impl OverrideRecord {
    /// Returns all warnings as one message. `earlier` holds the existing overrides for the same
    /// limit and key.
    pub fn warning(&self, policy: &Policy, earlier: &[StoredOverride]) -> Option<String> {
        let warnings = [
            self.allow_warning(policy),
            self.wildcard_warning(policy),
            self.billing_warning(policy),
            self.chain_warning(policy, earlier),
        ];
        warnings.into_iter().flatten().reduce(|first, second| format!("{first}; {second}"))
    }

    /// Warns if `overrides` or rules take precedence over this override. Scans the overrides for
    /// single keys, so it is too slow for every row of an import.
    pub fn precedence_warning(&self, policy: &Policy, overrides: &Overrides) -> Option<String> {
        let api = policy.find_handle(&self.api, None).filter(|_| !self.is_allow())?;
        let name = api.api();
        let is_for_api = self.limit == "*";
        let replaces_allow = is_for_api && self.layer == 0;
        if overrides.allows_api(api.api_number(), self.set_at) && !replaces_allow {
            return Some(format!(
                "`{name}` has an `allow` override, so nothing is denied until that override ends"
            ));
        }

        let is_unlimited = self.quota.as_deref() == Some("unlimited");
        let stops_denials = is_unlimited || matches!(self.mode, Some(Mode::Off | Mode::Shadow));
        if self.key.is_some() || !stops_denials {
            return None;
        }

        let limits = api.limits().iter().filter(|limit| is_for_api || limit.is_named(&self.limit));
        let limits: Vec<&Limit> = limits.collect();
        let has_keyed = overrides.can_deny_some_key(&limits, self.set_at);
        let has_rules = api.rules().iter().any(|rule| rule.effect == RuleEffect::Deny);
        let has_balances = self.mode.is_none() && limits.iter().any(|limit| limit.is_prepaid());
        let causes = [
            has_keyed.then_some("more specific overrides (see `tollkeeper override list`)"),
            (is_for_api && has_rules).then_some("deny rules"),
            (is_for_api && has_balances).then_some("prepaid balances"),
        ];
        let causes: Vec<&str> = causes.into_iter().flatten().collect();
        (!causes.is_empty()).then(|| {
            format!(
                "{} still apply, and can deny requests. To stop all denials of `{name}`, run \
                 `tollkeeper override set '{name}.*' '*' allow`",
                causes.join(" and ")
            )
        })
    }

    /// Says what an `allow` override lets through, and how to end it.
    fn allow_warning(&self, policy: &Policy) -> Option<String> {
        let api = policy.find_handle(&self.api, None).filter(|_| self.is_allow())?;
        let name = api.api();
        let billing = if api.limits().iter().any(Limit::is_billed) {
            " Requests beyond a quota or balance are not billed, and leave a gap in the totals."
        } else {
            ""
        };
        let on_top = if self.layer > 0 { " --on-top" } else { "" };
        Some(format!(
            "`{name}` now allows all requests, even those that a block or a deny rule would \
             deny.{billing} To undo this, run `tollkeeper override remove '{name}.*' '*'{on_top}`"
        ))
    }

    /// Warns if a lower quota would only move usage to a billed limit later in a fallback chain.
    fn chain_warning(&self, policy: &Policy, earlier: &[StoredOverride]) -> Option<String> {
        let api = policy.find_handle(&self.api, None)?;
        for (index, limit) in (0..).zip(api.limits()) {
            let Some((_, next)) = api.limits.fallback_of(limit).next() else { continue };
            let leads_to_bill = api
                .limits()
                .iter()
                .any(|later| later.is_billed() && api.limits.reaches(&[index], later));
            if leads_to_bill && self.may_lower(limit, policy, earlier) {
                return Some(format!(
                    "a lower quota of `{}` does not throttle requests: the excess spills over to \
                     `{}`, and the customer is billed. To throttle a customer, override a limit \
                     outside the chain, or set `block`",
                    limit.name, next.name
                ));
            }
        }
        None
    }

    /// Returns whether the override's quota for `limit` is below the policy's largest, or below
    /// that of an earlier override.
    fn may_lower(&self, limit: &Limit, policy: &Policy, earlier: &[StoredOverride]) -> bool {
        let Some(units) = self.units_of(limit.id, policy) else { return false };

        let of_policy = limit.capacity.largest_quota().into_iter().map(|quota| quota.limit());
        let of_overrides =
            earlier.iter().filter_map(|stored| stored.record.units_of(limit.id, policy));
        of_policy.chain(of_overrides).any(|before| units < before)
    }

    /// Returns the quota that the override gives `limit`, or `None` if it sets none or blocks.
    fn units_of(&self, limit: LimitId, policy: &Policy) -> Option<u64> {
        let target = self.targets(policy).ok()?.into_iter().find(|target| target.limit == limit)?;
        target.value.quota.filter(|_| !target.value.blocks).map(|quota| quota.limit())
    }

    /// Warns if the override's mode would leave requests out of the usage totals.
    fn billing_warning(&self, policy: &Policy) -> Option<String> {
        let requests = match self.mode? {
            Mode::Off => "while the limit is off, these requests",
            Mode::Shadow => "in shadow mode, requests beyond the quota",
            Mode::Enforce => return None,
        };
        let api = policy.find_handle(&self.api, None)?;

        // Turning off a fallback limit admits no extra requests: the chain just ends before it.
        let limits = || (0..).zip(api.limits());
        let named = limits().filter(|(_, limit)| {
            !limit.chain.is_fallback && (self.limit == "*" || limit.is_named(&self.limit))
        });
        let named: Vec<u16> = named.map(|(index, _)| index).collect();

        let mut with_totals =
            limits().filter(|(_, limit)| limit.retention.configured_keep().is_some());
        let (_, limit) = with_totals
            .clone()
            .find(|(index, _)| named.contains(index))
            .or_else(|| with_totals.find(|(_, limit)| api.limits.reaches(&named, limit)))?;

        Some(format!(
            "`{}` keeps totals: {requests} will not be billed. To allow and bill all requests, set \
             the quota to `unlimited` instead",
            limit.name
        ))
    }

    /// Warns of a `*` in a key's value, which is matched literally.
    fn wildcard_warning(&self, policy: &Policy) -> Option<String> {
        let mut starred = self.key.iter().flatten().filter(|(_, value)| value.contains('*'));
        let (name, _) = starred.find(|(name, _)| self.comes_from_requests(name, policy))?;
        Some(format!(
            "the `*` in `{name}` is not a wildcard: the override matches only that exact value. \
             Write a network as 198.51.100.0/24, or use '*' alone for all keys"
        ))
    }

    /// Returns whether the key's value for the attribute `name` comes from the request, rather than
    /// from a list in the policy.
    fn comes_from_requests(&self, name: &str, policy: &Policy) -> bool {
        let limits = policy.find_handle(&self.api, None).into_iter().flat_map(|api| api.limits());
        let limits = limits.filter(|limit| limit.is_named(&self.limit));
        let mut parts = limits.flat_map(|limit| limit.keys.parts.iter().zip(limit.keys.names()));
        parts.any(|(part, per)| {
            matches_name(per, name) && !matches!(part, KeyPart::Entry(_) | KeyPart::Set(_))
        })
    }
}
