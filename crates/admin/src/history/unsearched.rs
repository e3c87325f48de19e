//! Names what may have denied a customer although a search by that customer finds nothing.
//!
//! A denial is recorded under the key of the limit that denied. A search for `account=acme`
//! therefore cannot find the requests of that account that a limit per `ip` denied. The hourly sums
//! show which causes denied anybody, including limits that have since left the policy.

use std::collections::BTreeMap;
use std::sync::Arc;

use tollkeeper_policy::{Handle, Limit, RuleEffect};
use tollkeeper_service::observe::denial_spans::{
    CustomerFilter, DenialSpan, DenierKind, HOUR, HistoryResponse, PAUSE_MAX, SUMS_MAX, StoreQuery,
};

use crate::AdminPort;
use crate::batches::run_blocking;
use crate::bodies::{MissingNode, UnsearchedCause};
use crate::humanize::thousands;

use super::past_keys::PastKeys;
use super::{DenialKind, QueryScope};

/// Key parts that come from the route, so that a search cannot compute the key's hash.
const ROUTE_PARTS: [&str; 5] = ["method", "path", "endpoint", "class", "route"];

/// Returns the causes that denied requests in the scope's hours, and that its customer filter cannot
/// search. `found` is the result of the search, and the history is complete from `since` on. Nodes
/// that do not respond are added to `missing`.
pub(crate) async fn find_unsearched(
    port: &AdminPort,
    scope: &QueryScope,
    kind: DenialKind,
    found: &[DenialSpan],
    since: u32,
    missing: &mut Vec<MissingNode>,
) -> Vec<UnsearchedCause> {
    let Some(filter) = &scope.customer_filter else { return Vec::new() };
    let service = &port.service;
    let first_hour = scope.from.saturating_sub(PAUSE_MAX) / HOUR;
    let hours = scope.to.saturating_sub(1) / HOUR - first_hour + 1;
    let responses = service.cluster_query().histories(StoreQuery::Sums(first_hour, hours)).await;
    let past_keys = find_past_keys(port, scope, since).await;

    let loaded = service.loaded();
    let api = loaded.policy.find_handle(&scope.api, None);
    let mut causes: BTreeMap<(DenierKind, String), u64> = BTreeMap::new();
    for (node, response) in responses {
        let Some(HistoryResponse::Sums(sums)) = response else {
            if missing.iter().all(|known| known.node != node) {
                missing.push(MissingNode::new(node, response));
            }
            continue;
        };

        // A truncated response may lack any cause.
        let is_truncated = sums.len() >= SUMS_MAX as usize;
        for cause in api.filter(|_| is_truncated).into_iter().flat_map(possible_causes) {
            causes.entry(cause).or_default();
        }
        for sum in sums.into_iter().filter(|sum| sum.api == scope.api && sum.hour == first_hour) {
            let denials = causes.entry((sum.denier, sum.by)).or_default();
            *denials = denials.saturating_add(sum.denials);
        }
    }

    let search = Search { api, filter, logged: &scope.attributes, found, past_keys };
    causes.retain(|(by, _), _| kind == DenialKind::Enforced || *by == DenierKind::Shadow);
    let unsearched = causes.into_iter().filter_map(|((by, name), denials)| {
        Some(UnsearchedCause { why: search.obstacle(by, &name)?, by, name, denials })
    });
    unsearched.collect()
}

async fn find_past_keys(port: &AdminPort, scope: &QueryScope, since: u32) -> Option<PastKeys> {
    let cache = Arc::clone(&port.key_digests);
    let service = Arc::clone(&port.service);
    let period = scope.from.max(since)..scope.to;
    run_blocking(move || cache.past_keys(&service, period)).await.ok()?
}

fn possible_causes(api: &Handle) -> impl Iterator<Item = (DenierKind, String)> {
    let limits = api.limits().iter().flat_map(|limit| {
        [DenierKind::Limit, DenierKind::Shadow].map(|kind| (kind, limit.qualified_name()))
    });
    let rules = api.rules().iter().filter(|rule| rule.effect == RuleEffect::Deny);
    limits.chain(rules.map(|rule| (DenierKind::Rule, rule.title())))
}

struct Search<'a> {
    api: Option<&'a Handle>,
    filter: &'a CustomerFilter,
    /// The API's `log_attrs`.
    logged: &'a [String],
    found: &'a [DenialSpan],
    /// `None` if the period's policies are unknown.
    past_keys: Option<PastKeys>,
}

impl Search<'_> {
    /// Returns why the search cannot find the customer's denials by a cause, or `None` if it can.
    fn obstacle(&self, kind: DenierKind, name: &str) -> Option<String> {
        let past = || self.past_obstacle(kind, name).map(str::to_owned);
        self.current_obstacle(kind, name).or_else(past)
    }

    /// Returns an obstacle under the period's earlier policies.
    fn past_obstacle(&self, kind: DenierKind, name: &str) -> Option<&'static str> {
        let Some(past_keys) = &self.past_keys else {
            return Some("its earlier keys are not in the policy history");
        };
        let api = self.api?;
        let is_limit = matches!(kind, DenierKind::Limit | DenierKind::Shadow);
        match self.limit(name).filter(|_| is_limit) {
            Some(limit) if past_keys.had_other_per(api, limit) => Some("its `per` has changed"),
            Some(limit) if self.has_hash(limit) => None,
            _ => past_keys.had_other_log_attrs(api).then_some("`log_attrs` has changed"),
        }
    }

    /// Returns an obstacle under the active policy.
    fn current_obstacle(&self, kind: DenierKind, name: &str) -> Option<String> {
        match kind {
            DenierKind::Limit | DenierKind::Shadow => match self.limit(name) {
                None => Some("it is no longer in the policy".to_owned()),
                Some(limit) if limit.keys.names().is_empty() => self.keyless_obstacle(),
                Some(limit) if self.has_hash(limit) || self.has_name(limit) => None,
                Some(limit) => Some(format!("it counts per {}", limit.keys.names().join(", "))),
            },
            DenierKind::Attribute if self.is_given(name) => {
                Some(format!("those requests had no valid `{name}`"))
            }
            DenierKind::Attribute | DenierKind::Rule => self.keyless_obstacle(),
        }
    }

    /// A denial without a key is recorded under the request's logged attributes.
    fn keyless_obstacle(&self) -> Option<String> {
        let is_logged = |attribute: &str| self.logged.iter().any(|logged| logged == attribute);
        let obstacle = "it has no key, and records only the attributes in `log_attrs`";
        (!self.matches_names_with(&is_logged)).then(|| obstacle.to_owned())
    }

    fn limit(&self, name: &str) -> Option<&Limit> {
        self.api?.limits().iter().find(|limit| limit.qualified_name() == name)
    }

    fn is_given(&self, attribute: &str) -> bool {
        self.filter.attributes.iter().flatten().any(|(name, _)| name == attribute)
    }

    /// Returns whether the filter has the hashes of all the customer's keys on `limit`.
    fn has_hash(&self, limit: &Limit) -> bool {
        let parts = limit.keys.names();
        if self.filter.attributes.is_empty() {
            // A search by `@hash` covers the limits with the same `per` as one that it has found.
            let mut found = self.found.iter().filter_map(|span| self.limit(&span.id.by));
            return found.any(|other| other.keys.names() == parts);
        }

        let is_known = |part: &str| !ROUTE_PARTS.contains(&part) && self.is_given(attribute(part));
        // The filter has a hash for every table entry, but none for a key that a tier shares.
        parts.iter().all(|part| is_known(part) || is_entry(part))
            && parts.iter().any(|part| is_known(part) && &**part != "tier")
    }

    /// Returns whether the names that `limit` records have the attributes that the filter compares.
    fn has_name(&self, limit: &Limit) -> bool {
        self.matches_names_with(&|wanted| {
            (0..u16::BITS).zip(limit.keys.names()).any(|(position, part)| {
                limit.keys.shown_parts >> position & 1 == 1 && &**part == wanted
            })
        })
    }

    fn matches_names_with(&self, is_recorded: &dyn Fn(&str) -> bool) -> bool {
        let mut alternatives = self.filter.attributes.iter();
        alternatives.any(|wanted| wanted.iter().all(|(name, _)| is_recorded(name)))
    }
}

/// Returns the attribute that a key part reads, such as `ip` for `ip/24`.
fn attribute(part: &str) -> &str {
    part.split_once('/').map_or(part, |(attribute, _)| attribute)
}

fn is_entry(part: &str) -> bool {
    part.ends_with("/entry")
}

impl UnsearchedCause {
    /// Formats a sentence without a final full stop.
    pub fn describe(&self) -> String {
        let Self { by, name, denials, why } = self;
        let (cause, verb) = match by {
            DenierKind::Limit => ("the limit", "denied"),
            DenierKind::Shadow => ("the shadow limit", "would have denied"),
            DenierKind::Rule => ("the rule", "denied"),
            DenierKind::Attribute => ("the check of the attribute", "denied"),
        };
        let count = match denials {
            0 => String::new(),
            1 => format!(". It {verb} 1 request in these hours"),
            _ => format!(". It {verb} {} requests in these hours", thousands(*denials)),
        };
        format!("{cause} `{name}` cannot be searched for this customer, because {why}{count}")
    }
}
