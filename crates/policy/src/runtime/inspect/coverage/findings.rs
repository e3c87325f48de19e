//! Turns coverage statistics into messages for operators.
//!
//! Messages contain no counts, so a message stays the same for as long as its cause lasts.

use crate::runtime::attributes::request::PATH_SLOT;
use crate::runtime::handle::Handle;
use crate::text::printable::printable;

use super::collector::{CoverageTarget, PolicyCoverage, ROUTE_SLOTS, TargetStats};
use super::match_level::{AttributeSet, MatchLevel};
use super::stats::{AddressRole, CommonPrefix, Excerpt};
use super::streak::{LOW_TRAFFIC_REQUESTS_MIN, Streak};

/// The maximum number of path segments in a message. Later segments are more likely to identify a
/// customer.
const SEGMENTS_MAX: usize = 2;

/// Returns advice on how to supply the attribute in a slot, or `None` for the generic advice.
type Remedy<'a> = &'a dyn Fn(usize) -> Option<String>;

/// A limit or rule that has not applied to any request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NeverApplied {
    /// `limit`, `deny` or `bypass`.
    pub kind: &'static str,
    pub name: String,
    /// The estimated number of requests that skipped it for lack of an attribute.
    pub skipped: u64,
    pub cause: String,
}

/// A sign that the gateway does not send what the policy needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub kind: FindingKind,
    /// What was observed, and what to do about it.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FindingKind {
    /// Requests consistently lack an attribute that a limit or rule needs.
    NoAttribute,
    /// Requests consistently have a proxy's address as their `ip`.
    ProxyAsClient,
    /// A possible mistake that correct setups can show too.
    Info,
}

impl Finding {
    fn downgrade_unless_confirmed(self, streak: &Streak, now: u64) -> Self {
        if streak.is_confirmed(now) {
            return self;
        }
        Self { kind: FindingKind::Info, message: format!("most {}", self.message) }
    }
}

impl CoverageTarget {
    fn kind_and_name(self, api: &Handle) -> (&'static str, String) {
        match self {
            Self::Rule(index) => (api.rules[index].effect.name(), api.rules[index].title()),
            Self::Limit(index) => ("limit", api.limits[index].name.to_string()),
        }
    }

    fn describe(self, api: &Handle) -> String {
        let (kind, name) = self.kind_and_name(api);
        match self {
            Self::Rule(_) => format!("the {kind} rule `{name}`"),
            Self::Limit(_) => format!("the limit `{name}`"),
        }
    }
}

impl PolicyCoverage {
    /// Returns the limits and rules that have never applied. Those whose routes had no requests
    /// come last.
    pub fn never_applied(&self, api: &Handle) -> Vec<NeverApplied> {
        let reached =
            self.targets.iter().filter(|stats| stats.best_match != MatchLevel::OtherRoute);
        let others = self.targets.iter().filter(|stats| stats.best_match == MatchLevel::OtherRoute);

        let mut all = Vec::new();
        for stats in reached.chain(others) {
            let Some(coverage_target) = stats.target else { continue };
            let Some(cause) = self.cause(api, coverage_target, stats.best_match) else { continue };
            let (kind, name) = coverage_target.kind_and_name(api);
            all.push(NeverApplied { kind, name, skipped: stats.skipped, cause });
        }
        all
    }

    /// Returns the current findings. `now` is in seconds, on the same clock as the samples.
    pub fn findings(&self, api: &Handle, now: u64, remedy: Remedy<'_>) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.proxy_as_client_finding(api, now));
        let has_proxy = !findings.is_empty();

        for (slot, attribute) in self.attributes.iter().enumerate() {
            if attribute.absence.is_suspect(now) {
                let found = self.missing_attribute_finding(api, slot, remedy);
                findings.extend(
                    found.map(|found| found.downgrade_unless_confirmed(&attribute.absence, now)),
                );
            } else if attribute.value_count >= LOW_TRAFFIC_REQUESTS_MIN
                && !(has_proxy && &*attribute.name == "ip")
                && let Some(message) = self.describe_suspicious_values(api, slot)
            {
                findings.push(Finding { kind: FindingKind::Info, message });
            }
        }
        findings
    }

    /// Explains why a target whose best match is `best_match` has not applied. Returns `None` if it
    /// has.
    fn cause(
        &self,
        api: &Handle,
        coverage_target: CoverageTarget,
        best_match: MatchLevel,
    ) -> Option<String> {
        let path = self.attributes.get(usize::from(PATH_SLOT));
        let lacks_routes = path.is_some_and(|path| path.value_count == 0);

        Some(match (best_match, coverage_target) {
            (MatchLevel::OtherRoute, _) if lacks_routes => {
                "requests arrive without a method and path, and none had its class".to_owned()
            }
            (MatchLevel::ConditionForbids(set), _) => {
                format!("all its requests had `{}`", api.slots[first_slot(set)].name)
            }
            (MatchLevel::OtherValue(set), _) if self.attributes[first_slot(set)].is_constant() => {
                format!(
                    "`{}` has always had the same value, which does not match",
                    api.slots[first_slot(set)].name
                )
            }
            (MatchLevel::OtherRoute, _) => {
                format!("no request matched its method and path{}", self.describe_common_route(api))
            }
            (
                MatchLevel::ConditionNeeds(set)
                | MatchLevel::TableNeeds(set)
                | MatchLevel::KeyNeeds(set),
                _,
            ) => {
                format!("its requests {}", self.describe_missing(api, first_slot(set)))
            }
            (MatchLevel::DeniedForMissing(set), _) => {
                format!(
                    "its requests {}, and are denied",
                    self.describe_missing(api, first_slot(set))
                )
            }
            (MatchLevel::ReportNeeds(set), _) => {
                format!("its reports {}", self.describe_missing(api, first_slot(set)))
            }
            (MatchLevel::OtherValue(set), _) => {
                format!(
                    "`{}` is present, but no value has matched (check the spelling)",
                    api.slots[first_slot(set)].name
                )
            }
            (MatchLevel::Excepted, CoverageTarget::Rule(_)) => {
                "`unless` excluded all its requests".to_owned()
            }
            (MatchLevel::Excepted, _) => "`except` excluded all its requests".to_owned(),
            (MatchLevel::PreemptedByRule(rule), _) => {
                format!(
                    "{} decided its requests first",
                    CoverageTarget::Rule(rule.into()).describe(api)
                )
            }
            (MatchLevel::NoEntry, _) => "its tables have no entry for its requests".to_owned(),
            (MatchLevel::Off, _) => "an override disabled it".to_owned(),
            (MatchLevel::NoReport, _) => "it counts only reports, and has received none".to_owned(),
            (MatchLevel::OtherReport, _) => {
                "reports arrive, but none has matched its `charge`".to_owned()
            }
            (MatchLevel::NoAmount, CoverageTarget::Limit(index))
                if !api.limits[index].pricing.counts_requests =>
            {
                let meter = &api.meters[usize::from(api.limits[index].pricing.meter)];
                format!("no request had an amount of `{meter}`")
            }
            (MatchLevel::NoAmount, _) => "all its requests had a cost of 0".to_owned(),
            (MatchLevel::Applies, _) => return None,
        })
    }

    /// Returns a phrase that completes "requests ...", such as "lack `user`".
    fn describe_missing(&self, api: &Handle, slot: usize) -> String {
        let stats = &self.attributes[slot];
        let name = match &stats.origin {
            Some(origin) => format!("`{}` ({origin})", stats.name),
            None => format!("`{}`", stats.name),
        };
        match stats.dummy_value.as_ref().map(Excerpt::bytes) {
            Some([]) => format!("have an empty {name}"),
            Some(text) => format!("have the text `{}` in place of {name}", display_bytes(text)),
            None => match self.identity_for(api, slot) {
                Some(identity) if self.attributes[identity].value_count == 0 => {
                    self.describe_missing(api, identity)
                }
                Some(identity) => {
                    format!("have no `{}` with a recorded account", api.slots[identity].name)
                }
                None => format!("lack {name}"),
            },
        }
    }

    /// Returns the slot of the most frequently sent identity, if `slot` is that of `account`.
    fn identity_for(&self, api: &Handle, slot: usize) -> Option<usize> {
        api.slot("account").filter(|account| *account == slot)?;
        let identities = api.identities().filter_map(|name| api.slot(name));
        let identities = identities.filter(|identity| *identity != slot);
        identities.min_by_key(|identity| core::cmp::Reverse(self.attributes[*identity].value_count))
    }

    /// Returns a message suffix with the method and path prefix that all requests shared, if any.
    fn describe_common_route(&self, api: &Handle) -> String {
        let CommonPrefix {
            prefix: Some(path),
            is_partial,
            value_count: LOW_TRAFFIC_REQUESTS_MIN..,
        } = self.paths
        else {
            return if self.paths.value_count == 0 { ", or its class" } else { "" }.to_owned();
        };

        let method = self.methods.prefix.filter(|_| !self.methods.is_partial);
        let method = method.map_or(String::new(), |method| display_bytes(method.bytes()) + " ");

        let endpoint = display_bytes(&api.routing.endpoint(b"GET", path.bytes()));
        let mut segments: Vec<&str> = endpoint.split('/').skip(1).collect();
        segments.retain(|segment| !segment.is_empty());
        if is_partial && !path.bytes().ends_with(b"/") {
            segments.pop();
        }
        if is_partial || segments.len() > SEGMENTS_MAX {
            segments.truncate(SEGMENTS_MAX);
            segments.push("*");
        }

        if method.is_empty() && segments == ["*"] {
            return String::new();
        }
        format!(": all were `{method}/{}`", segments.join("/"))
    }

    fn find_target(&self, predicate: impl Fn(&TargetStats) -> bool) -> Option<CoverageTarget> {
        self.targets.iter().find(|stats| predicate(stats))?.target
    }

    /// Returns the attributes without which a target is ineffective. Rules are meant for few
    /// requests, so if a rule decides most of them, every attribute that it reads is suspect.
    fn needed_by(&self, stats: &TargetStats) -> AttributeSet {
        match stats.target {
            Some(CoverageTarget::Rule(_)) if stats.applied > self.checks / 2 => stats.reads.all,
            _ => stats.reads.needed,
        }
    }

    /// Returns whether the target has applied, but only to requests that were not sampled.
    fn is_missed_by_samples(&self, stats: &TargetStats) -> bool {
        self.is_partial && stats.applied == 0 && stats.best_match == MatchLevel::Applies
    }

    fn missing_attribute_finding(
        &self,
        api: &Handle,
        slot: usize,
        remedy: Remedy<'_>,
    ) -> Option<Finding> {
        let stats = &self.attributes[slot];
        let fact = format!("requests to `{}` {}", api.api(), self.describe_missing(api, slot));
        if slot < ROUTE_SLOTS {
            let message = format!(
                "{fact}: configure the gateway to send the value from the client's original request"
            );
            return Some(Finding { kind: FindingKind::NoAttribute, message });
        }

        let bit = 1 << slot;
        let needing = self.find_target(|coverage_target| {
            self.needed_by(coverage_target) & bit != 0
                && !self.is_missed_by_samples(coverage_target)
        });
        let coverage_target =
            needing.or(self.find_target(|coverage_target| coverage_target.reads.all & bit != 0))?;

        // It may be correct that no customer has a record or a tier other than the default.
        let has_default = stats.origin.is_none()
            && stats.dummy_value.is_none_or(|text| text.bytes().is_empty())
            && (api.tiers.slot == Some(slot as u16) || api.is_account_attribute(slot as u16));
        let (kind, verb) = match needing {
            Some(_) if !has_default => (FindingKind::NoAttribute, "needs"),
            _ => (FindingKind::Info, "reads"),
        };

        let identity = self.identity_for(api, slot);
        let sent = identity.filter(|at| self.attributes[*at].value_count == 0).unwrap_or(slot);
        let remedy = if api.is_recordable(&api.slots[sent].name) {
            "record it with `tollkeeper identity put`, or configure the gateway to send it"
                .to_owned()
        } else {
            remedy(sent).unwrap_or_else(|| "configure the gateway to send its value".to_owned())
        };
        // Traffic from guests alone looks the same as a gateway that never sends the attribute.
        let message = match self.find_target(|stats| stats.reads.limited_when_absent & bit != 0) {
            Some(skipped) if needing.is_none() => format!(
                "{fact}, so {} does not apply, and another limit counts them instead: if some \
                 clients should have `{}`, {remedy}",
                skipped.describe(api),
                stats.name
            ),
            _ => format!("{fact}, which {} {verb}: {remedy}", coverage_target.describe(api)),
        };
        Some(Finding { kind, message })
    }

    fn proxy_as_client_finding(&self, api: &Handle, now: u64) -> Option<Finding> {
        let [first, .., last] = self.clients.proxies;
        let (address, role) = first.filter(|_| self.clients.proxied.is_suspect(now))?;
        let bit = 1 << api.slot("ip")?;
        let target_name = self.find_target(|stats| stats.reads.all & bit != 0)?.describe(api);
        let api = api.api();

        if role == AddressRole::Trusted && last.is_some() {
            let message = format!(
                "requests to `{api}` have clients within --http-trusted, who can choose their `ip` \
                 for {target_name}: list only proxies in that flag"
            );
            return Some(Finding { kind: FindingKind::Info, message });
        }

        let message = match role {
            AddressRole::Trusted => format!(
                "requests to `{api}` have the trusted proxy {address} as their client, so \
                 {target_name} cannot tell clients apart: configure every proxy and load balancer \
                 to append to X-Forwarded-For instead of replacing it (docs/guides/forward-auth.md)"
            ),
            _ => format!(
                "requests to `{api}` have {address} as their client, which forwards for several \
                 other clients, so {target_name} cannot tell them apart: if that address is your \
                 load balancer, add it to --http-trusted"
            ),
        };
        Some(
            Finding { kind: FindingKind::ProxyAsClient, message }
                .downgrade_unless_confirmed(&self.clients.proxied, now),
        )
    }

    /// Describes values that may make a limit ineffective: always the same, never repeated, or
    /// never listed in a table.
    fn describe_suspicious_values(&self, api: &Handle, slot: usize) -> Option<String> {
        let stats = &self.attributes[slot];
        let name = &*stats.name;
        let bit = 1 << slot;
        let keyed = self.find_target(|coverage_target| coverage_target.reads.keys & bit != 0);
        let unlisted = self.find_target(|coverage_target| {
            coverage_target.reads.looked_up & !coverage_target.reads.has_table_entry & bit != 0
        });

        let anomaly = match keyed.map(|coverage_target| coverage_target.describe(api)) {
            Some(coverage_target) if name == "ip" && !self.clients.has_address => {
                format!(
                    "an `ip` that is not an IP address, so {coverage_target} counts each distinct \
                     value separately"
                )
            }
            Some(coverage_target)
                if name == "ip"
                    && let Some(address) = self.clients.likely_balancer() =>
            {
                format!(
                    "the private `ip` {address}{}: if that is a load balancer, {coverage_target} \
                     counts its clients as one; configure the gateway to trust it, or for \
                     forward-auth add it to --http-trusted, and configure proxies to append to \
                     X-Forwarded-For",
                    if stats.varies { " or one of a few others" } else { "" }
                )
            }
            Some(coverage_target) if name == "ip" && !stats.varies => format!(
                "the same `ip`, so {coverage_target} counts them as one client: check whether that \
                 is a load balancer's address"
            ),
            Some(coverage_target) if !stats.varies => {
                format!(
                    "the same `{name}`, so {coverage_target} cannot tell them apart by that \
                     attribute"
                )
            }
            Some(coverage_target) if name != "ip" && stats.is_always_unique() => {
                format!(
                    "an apparently unique `{name}`: if that is a per-request id, {coverage_target} \
                     has no effect"
                )
            }
            _ => format!("a value of `{name}` that no table of {} lists", unlisted?.describe(api)),
        };
        Some(format!("all requests to `{}` had {anomaly}", api.api()))
    }
}

/// Returns the lowest slot in `attributes`, which must not be empty.
fn first_slot(attributes: AttributeSet) -> usize {
    attributes.trailing_zeros() as usize
}

/// Converts a client's bytes to text that is safe to put between backticks.
fn display_bytes(bytes: &[u8]) -> String {
    printable(&String::from_utf8_lossy(bytes)).replace('`', "'")
}
