//! Reports whom the active policy denies, and whom its predecessor denied, for `policy apply
//! --watch`.
//!
//! Nodes keep the predecessor's last minute, so that an interrupted watch can be resumed. Limits are
//! reported by name, with their windows merged, because a policy change can replace a window.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tollkeeper_platform::metrics::cells::{Cells, OutcomeLabel};
use tollkeeper_policy::{Handle, Policy, RuleEffect, SlotUse};

use crate::LoadedPolicy;
use crate::loaded_policy::outcome_sample::{OutcomeSample, SampledKeys};

use super::policy_traffic::TrafficCounts;

/// A baseline covers between one and two periods of this length.
const PERIOD_SECONDS: u64 = 60;

/// Keeps a response within the size of a peer message.
const PAGE_LIMITS_MAX: usize = 48;

/// The outcomes of requests under one policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyOutcomes {
    /// How long the outcomes were collected.
    pub seconds: u64,
    pub requests: TrafficCounts,
    /// A report has only the API that was asked for.
    pub apis: BTreeMap<String, ApiOutcomes>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiOutcomes {
    pub rule_denials: u64,
    /// Checks with a missing or invalid attribute, or with another error by the caller.
    pub invalid: u64,
    /// The limits that had checks.
    pub limits: BTreeMap<String, LimitOutcomes>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitOutcomes {
    /// The allowed checks of all keys.
    pub allowed: u64,
    /// Checks that lacked a valid attribute for this limit.
    pub invalid: u64,
    /// A key's checks that only another limit denied are not counted.
    pub keys: SampledKeys,
}

/// One page of a node's outcomes for one API. Nodes exchange this type.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OutcomesPage {
    pub version: u64,
    /// The outcomes since the policy's activation.
    pub after: PolicyOutcomes,
    /// The version and the last outcomes of the previous policy.
    pub before: Option<(u64, PolicyOutcomes)>,
    /// The name of the page's last limit, if more limits follow.
    pub last_limit: Option<String>,
}

impl PolicyOutcomes {
    /// Adds the outcomes of another node, or of another time. Does not change `seconds`.
    fn merge(&mut self, other: &Self) {
        self.requests.merge(&other.requests);
        for (name, more) in &other.apis {
            let api = self.apis.entry(name.clone()).or_default();
            api.rule_denials = api.rule_denials.saturating_add(more.rule_denials);
            api.invalid = api.invalid.saturating_add(more.invalid);
            for (name, more) in &more.limits {
                let limit = api.limits.entry(name.clone()).or_default();
                limit.allowed = limit.allowed.saturating_add(more.allowed);
                limit.invalid = limit.invalid.saturating_add(more.invalid);
                limit.keys.merge(&more.keys);
            }
        }
    }

    /// Adds the outcomes of a later time.
    pub fn append(&mut self, later: &Self) {
        self.merge(later);
        self.seconds += later.seconds;
    }

    /// Adds a node's page, up to the limit named `last_limit`. The next page repeats the rest.
    pub(super) fn merge_page(&mut self, mut page: Self, last_limit: Option<&String>) {
        for api in page.apis.values_mut() {
            api.limits.retain(|name, _| last_limit.is_none_or(|last| name <= last));
        }
        self.merge(&page);
        self.seconds = self.seconds.max(page.seconds);
    }

    /// Returns the `limits` of `api`. Only the first page has the other counts.
    fn page(&self, api: &str, limits: &[&String], is_first: bool) -> Self {
        let mut page = Self { seconds: self.seconds, ..Self::default() };
        if is_first {
            page.requests = self.requests.clone();
        }
        if let Some(all) = self.apis.get(api) {
            let named = |name: &&String| Some(((*name).clone(), all.limits.get(*name)?.clone()));
            let limits = limits.iter().filter_map(named).collect();
            let (rule_denials, invalid) =
                if is_first { (all.rule_denials, all.invalid) } else { (0, 0) };
            page.apis.insert(api.to_owned(), ApiOutcomes { rule_denials, invalid, limits });
        }
        page
    }
}

/// The outcomes on one node.
pub(crate) struct OutcomeTracker {
    source: OutcomeSource,
    since_activation: PolicyOutcomes,
    /// The last complete period, and the current one.
    periods: [PolicyOutcomes; 2],
    before: Option<(u64, PolicyOutcomes)>,
}

impl OutcomeTracker {
    /// Starts tracking a node's first policy.
    pub(crate) fn new(loaded: &LoadedPolicy) -> Self {
        Self {
            source: OutcomeSource::new(loaded),
            since_activation: PolicyOutcomes::default(),
            periods: Default::default(),
            before: None,
        }
    }

    /// Collects the latest outcomes. Call it once per second.
    pub(super) fn observe(&mut self, cells: &Cells) {
        self.collect(cells, 1);
        if self.periods[1].seconds >= PERIOD_SECONDS {
            self.periods[0] = mem::take(&mut self.periods[1]);
        }
    }

    /// Switches to a policy that is about to be published.
    pub(crate) fn switch(&mut self, cells: &Cells, loaded: &LoadedPolicy) {
        self.collect(cells, 0);
        let version = self.source.policy.version();
        if version != loaded.policy.version() {
            let [mut baseline, latest] = mem::take(&mut self.periods);
            baseline.append(&latest);
            // A policy that a restarted node only replayed from the log gives no baseline.
            let was_active = baseline.seconds > 0 || !baseline.apis.is_empty();
            self.before = was_active.then_some((version, baseline));
            self.since_activation = PolicyOutcomes::default();
        }
        self.source = OutcomeSource::new(loaded);
        self.source.skip_earlier_counts(cells);
    }

    /// Returns the page of the limits of `api` that follows the limit named `cursor`. The first
    /// page has an empty cursor.
    pub(super) fn page(&mut self, cells: &Cells, api: &str, cursor: &str) -> OutcomesPage {
        if cursor.is_empty() {
            self.collect(cells, 0);
        }
        let both = self.before.iter().map(|(_, before)| before).chain([&self.since_activation]);
        let names = both.filter_map(|outcomes| outcomes.apis.get(api));
        let names: BTreeSet<&String> =
            names.flat_map(|api| api.limits.keys()).filter(|name| name.as_str() > cursor).collect();
        let limits: Vec<&String> = names.iter().copied().take(PAGE_LIMITS_MAX).collect();

        let page = |outcomes: &PolicyOutcomes| outcomes.page(api, &limits, cursor.is_empty());
        OutcomesPage {
            version: self.source.policy.version(),
            after: page(&self.since_activation),
            before: self.before.as_ref().map(|(version, before)| (*version, page(before))),
            last_limit: limits.last().copied().filter(|_| names.len() > limits.len()).cloned(),
        }
    }

    fn collect(&mut self, cells: &Cells, seconds: u64) {
        let latest = self.source.drain(cells, seconds);
        self.since_activation.append(&latest);
        self.periods[1].append(&latest);
    }
}

/// A policy's sample, and the values of its metrics when they were last read.
struct OutcomeSource {
    policy: Arc<Policy>,
    sample: OutcomeSample,
    requests: TrafficCounts,
    /// Rule denials and invalid checks, by API number.
    failures: BTreeMap<usize, [u64; 2]>,
    /// By limit id.
    allowed: BTreeMap<u16, u64>,
}

impl OutcomeSource {
    fn new(loaded: &LoadedPolicy) -> Self {
        Self {
            policy: Arc::clone(&loaded.policy),
            sample: loaded.outcome_sample.clone(),
            requests: TrafficCounts::default(),
            failures: BTreeMap::new(),
            allowed: BTreeMap::new(),
        }
    }

    fn skip_earlier_counts(&mut self, cells: &Cells) {
        self.requests = TrafficCounts::capture(cells, &self.policy);
        for api in self.policy.handles().iter().filter(|handle| handle.class().is_none()) {
            self.failures.insert(api.api_number(), failures(cells, api));
        }
        for (_, limit) in self.policy.api_limits() {
            self.allowed.insert(limit.id.0, cells.sum(|worker| &worker.limit(limit.id.0).allow));
        }
    }

    /// Returns the outcomes since the last call, as a period of `seconds`. The periodic call, with
    /// `seconds` above 0, skips the limits of idle APIs.
    fn drain(&mut self, cells: &Cells, seconds: u64) -> PolicyOutcomes {
        let earlier = mem::replace(&mut self.requests, TrafficCounts::capture(cells, &self.policy));
        let requests = self.requests.since(&earlier);
        let mut apis = BTreeMap::new();
        let policy = Arc::clone(&self.policy);
        for api in policy.handles().iter().filter(|handle| handle.class().is_none()) {
            let is_idle = requests.apis.get(api.api()).is_none_or(|counts| counts.requests == 0);
            if is_idle && seconds > 0 {
                continue;
            }
            let outcomes = self.drain_api(cells, api);
            if outcomes != ApiOutcomes::default() {
                apis.insert(api.api().to_owned(), outcomes);
            }
        }
        PolicyOutcomes { seconds, requests, apis }
    }

    fn drain_api(&mut self, cells: &Cells, api: &Handle) -> ApiOutcomes {
        let increase = |last: &mut u64, now: u64| now.saturating_sub(mem::replace(last, now));
        let mut limits: BTreeMap<String, LimitOutcomes> = BTreeMap::new();
        for window in api.limits().iter() {
            let keys = self.sample.drain_keys(window.id);
            let invalid = self.sample.drain_invalid(window.id);
            let allowed = cells.sum(|worker| &worker.limit(window.id.0).allow);
            let allowed = increase(self.allowed.entry(window.id.0).or_default(), allowed);
            if keys.is_empty() && invalid == 0 && allowed == 0 {
                continue;
            }
            let limit = limits.entry(window.name.to_string()).or_default();
            limit.allowed = limit.allowed.max(allowed);
            limit.invalid += invalid;
            limit.keys.merge_window(&keys);
        }

        let [last_denials, last_invalid] = self.failures.entry(api.api_number()).or_default();
        let [rule_denials, invalid] = failures(cells, api);
        ApiOutcomes {
            rule_denials: increase(last_denials, rule_denials),
            invalid: increase(last_invalid, invalid),
            limits,
        }
    }
}

/// Returns the cumulative rule denials and invalid checks of `api`.
fn failures(cells: &Cells, api: &Handle) -> [u64; 2] {
    // Rules with the same code share a metric.
    let sum = |ids: BTreeSet<u16>| -> u64 {
        ids.into_iter().map(|id| cells.sum(|worker| worker.rule(id))).sum()
    };
    let rules = api.rules().iter().filter(|rule| rule.effect == RuleEffect::Deny);
    let attributes = api.slots().iter().filter(|slot| slot.slot_use != SlotUse::Text);
    let errors = cells.checks(api.api_number(), OutcomeLabel::Error);
    [
        sum(rules.map(|rule| rule.metric_id).collect()),
        sum(attributes.map(|slot| slot.metric_id).collect()) + errors,
    ]
}
