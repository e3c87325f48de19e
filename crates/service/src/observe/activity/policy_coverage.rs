//! Keeps the [`PolicyCoverage`] of each API at this node, and chooses the checks that are examined for
//! it.
//!
//! | traffic of an API | what is examined |
//! | --- | --- |
//! | within its allowance | each check |
//! | beyond it | checks at uneven distances, which grow until the second is over |
//!
//! So the work has a bound, and other checks pay one comparison. The exact counts of the metrics
//! correct the samples: what has applied even once is not listed as never applied.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};

use serde::{Deserialize, Serialize};
use tollkeeper_engine::time::SECOND;
use tollkeeper_platform::metrics::cells::{Cells, OutcomeLabel, SampledCell, WorkerCells};
use tollkeeper_policy::{
    AddressRole, CoverageTarget, Finding, FindingKind, Handle, Limit, NeverApplied, Policy,
    PolicyCoverage, REQUESTS, Sample, SampleKind,
};

use crate::{Core, lock};

use super::forward_auth::{ForwardAuth, mix};

/// The most checks of an API that are examined in a row.
const SAMPLE_BURST_MAX: u64 = 1000;

/// What the allowances of all busy APIs together gain in a second.
const SAMPLES_PER_SECOND: u64 = 20;

/// Beyond the allowance, the greatest distance between samples grows by this much with each.
const STRIDE_STEP: u64 = 128;

/// A note about all checks needs this many.
const CHECKS_MIN: u64 = 20;

/// The most warnings about the settings of forward-auth.
const WARNINGS_MAX: usize = 20;

/// What an entry takes in a message at most, besides its names and sentences.
const ENTRY_BYTES: usize = 48;

/// What a node knows about which limits and rules apply.
#[derive(Default)]
pub(in crate::observe) struct CoverageTracker {
    apis: Mutex<BTreeMap<Box<str>, WatchedApi>>,
    forward_auth: OnceLock<Arc<ForwardAuth>>,
    logged: Mutex<LoggedWarnings>,
}

struct WatchedApi {
    /// The version of the policy that the evidence is about.
    version: u64,
    coverage: PolicyCoverage,
    /// [`exact_counts`] when that policy came into force. Empty for the first one.
    counts_before: Vec<u64>,
    sample_budget: u64,
    /// The samples beyond the allowance in this second.
    excess: u64,
}

#[derive(Default)]
struct LoggedWarnings {
    version: Option<u64>,
    queried_apis: usize,
    messages: Vec<String>,
}

/// What the checks of one API have shown under the policy in force. Nodes send it to each other.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ApiCoverage {
    /// Name of the API.
    pub api: String,
    /// Its limits and rules that have not applied.
    pub never_applied: Vec<UnmatchedTarget>,
    /// What may be a mistake, but is no reason for an alarm.
    pub notes: Vec<String>,
}

/// A [`NeverApplied`] of an API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnmatchedTarget {
    /// Name of the API.
    pub api: String,
    /// `limit`, `deny` or `bypass`.
    pub kind: String,
    /// The name of the limit, or the title of the rule.
    pub name: String,
    /// The requests that it has skipped for a missing attribute.
    pub skipped: u64,
    /// The likely cause.
    pub cause: String,
}

/// A check or a report whose cell asks for a sample.
pub(crate) struct DueSample<'a> {
    pub(crate) policy: &'a Policy,
    pub(crate) handle: &'a Handle,
    pub(crate) sample_kind: SampleKind,
    pub(crate) worker: &'a WorkerCells,
    pub(crate) cell: &'a SampledCell,
}

impl ApiCoverage {
    /// Leaves out what does not fit into so many bytes of a message.
    pub(super) fn truncate(&mut self, bytes_max: usize) {
        let mut bytes = ENTRY_BYTES + self.api.len();
        self.never_applied.retain(|UnmatchedTarget { api, name, cause, .. }| {
            bytes += ENTRY_BYTES + api.len() + name.len() + cause.len();
            bytes <= bytes_max
        });
        self.notes.retain(|info| {
            bytes += ENTRY_BYTES + info.len();
            bytes <= bytes_max
        });
    }

    /// Keeps what another node has found too.
    pub(super) fn intersect(&mut self, other: &Self) {
        self.notes.retain(|info| other.notes.contains(info));
        self.never_applied.retain_mut(|finding| {
            let mut others = other.never_applied.iter();
            let Some(same) =
                others.find(|other| other.kind == finding.kind && other.name == finding.name)
            else {
                return false;
            };
            if same.skipped > finding.skipped {
                finding.cause.clone_from(&same.cause);
            }
            finding.skipped = finding.skipped.saturating_add(same.skipped);
            true
        });
    }
}

/// Examines some checks, and finds the limits and rules that never apply.
#[derive(Clone, Copy)]
pub struct Sampler<'a> {
    pub(in crate::observe) core: &'a Core,
    pub(in crate::observe) coverage: &'a CoverageTracker,
    pub(in crate::observe) cells: &'a Cells,
}

impl Sampler<'_> {
    /// Lets `examine` add a request to the evidence. A check never waits for the lock: if that is
    /// taken, the next sample stands for this request too.
    pub(crate) fn sample(self, due: &DueSample<'_>, examine: &mut dyn FnMut(&mut PolicyCoverage)) {
        let DueSample { policy, handle, sample_kind: kind, worker, cell } = *due;
        let coverage = self.coverage;
        let Ok(mut apis) = coverage.apis.try_lock() else { return };
        let Some(api) = policy.find_handle(handle.api(), None) else { return };
        if policy.version() != self.core.loaded().policy.version() {
            return;
        }

        if !apis.contains_key(api.api()) {
            apis.insert(api.api().into(), WatchedApi::new(policy, api));
        }
        let Some(watched) = apis.get_mut(api.api()) else { return };
        watched.sync_policy(policy, api, self.cells);
        examine(&mut watched.coverage);

        let uptime = self.core.uptime().get();
        let weight = cell.record_sample(watched.next_stride(uptime));
        let proxies = coverage.forward_auth.get();
        let role_of = &|address| proxies.map_or(AddressRole::Client, |all| all.role_of(address));
        let sample = Sample { kind, weight, now: uptime / SECOND, role_of };
        watched.coverage.finish_sample(&sample, &mut |coverage_target| match coverage_target {
            CoverageTarget::Rule(index) => {
                worker.rule_skips(api.rules()[index].metric_id).add(weight)
            }
            CoverageTarget::Limit(first) => {
                let limits = &api.limits()[first..];
                for window in limits.iter().take_while(|window| window.name == limits[0].name) {
                    worker.limit_skips(window.id.0).add(weight);
                }
            }
        });
    }

    /// Begins another second of samples.
    pub(super) fn refill_budgets(self) {
        let mut apis = lock(&self.coverage.apis);
        let policy = &self.core.loaded().policy;
        let busy = apis.values().filter(|watched| watched.sample_budget < SAMPLE_BURST_MAX).count();
        let gain = SAMPLES_PER_SECOND.div_ceil(busy.max(1) as u64);

        apis.retain(|name, watched| {
            let Some(api) = policy.find_handle(name, None) else { return false };
            watched.sync_policy(policy, api, self.cells);
            watched.sample_budget = SAMPLE_BURST_MAX.min(watched.sample_budget + gain);
            watched.excess = 0;
            true
        });
        drop(apis);

        for api in api_handles(policy) {
            self.cells.request_samples(api.api_number());
        }
    }

    /// A copy of an API's evidence, corrected by the exact counts. `None` if it has had no checks
    /// under this policy.
    fn api_coverage(self, policy: &Policy, api: &Handle) -> Option<PolicyCoverage> {
        let apis = lock(&self.coverage.apis);
        let watched = apis.get(api.api()).filter(|watched| watched.version == policy.version())?;
        let mut policy_coverage = watched.coverage.clone();
        let before = watched.counts_before.clone();
        drop(apis);

        let counts = exact_counts(self.cells, api);
        let has_grown = |place: usize| counts[place] > before.get(place).copied().unwrap_or(0);
        for rule in (0..api.rules().len()).filter(|rule| has_grown(*rule)) {
            policy_coverage.record_rule_applied(rule);
        }
        for (place, limit) in (api.rules().len()..).zip(api.limits()) {
            // Adjustments, settlements and reports at other nodes show only in the counters.
            let is_charged_elsewhere = policy_coverage.awaits_units(api, limit)
                && self.core.state.table().keys_of(limit.id) > 0;
            if has_grown(place) || is_charged_elsewhere {
                policy_coverage.record_limit_applied(api, limit);
            }
        }
        (policy_coverage.checks() > 0).then_some(policy_coverage)
    }

    /// What speaks for a mistake in the checks of an API.
    pub(super) fn findings(self, policy: &Policy, api: &Handle) -> Vec<Finding> {
        self.api_coverage(policy, api)
            .map_or(Vec::new(), |policy_coverage| self.findings_in(&policy_coverage, api))
    }

    fn findings_in(self, policy_coverage: &PolicyCoverage, api: &Handle) -> Vec<Finding> {
        let proxies = self.coverage.forward_auth.get();
        let proxies = proxies.filter(|proxies| proxies.is_queried(api));
        let now = self.core.uptime().get() / SECOND;
        let mut findings =
            policy_coverage.findings(api, now, &|slot| Some(proxies?.remedy(api, slot)));

        if let Some(header) = proxies.and_then(|proxies| proxies.header("cost"))
            && api.meter(REQUESTS).is_some()
            && policy_coverage.checks() >= CHECKS_MIN
            && !policy_coverage.has_costs()
        {
            let message = format!(
                "all requests to `{}` had the cost 1: see whether the proxy sets `{header}`",
                api.api()
            );
            findings.push(Finding { kind: FindingKind::Info, message });
        }
        findings
    }

    /// What this node has seen of each API that has had checks under the policy in force.
    pub fn coverage(self) -> Vec<ApiCoverage> {
        let policy = &self.core.loaded_arc().policy;
        let mut all = Vec::new();
        for handle in api_handles(policy) {
            let Some(policy_coverage) = self.api_coverage(policy, handle) else { continue };
            let api = handle.api().to_owned();

            let mut never_applied = Vec::new();
            for NeverApplied { kind, name, skipped, cause } in policy_coverage.never_applied(handle)
            {
                let kind = kind.to_owned();
                never_applied.push(UnmatchedTarget {
                    api: api.clone(),
                    kind,
                    name,
                    skipped,
                    cause,
                });
            }

            let findings = self.findings_in(&policy_coverage, handle).into_iter();
            let infos = findings.filter(|finding| finding.kind == FindingKind::Info);
            let infos = infos.map(|finding| finding.message).collect();
            all.push(ApiCoverage { api, never_applied, notes: infos });
        }
        all
    }

    /// Tells the service that proxies can use forward-auth at this node.
    pub fn watch_forward_auth(self, settings: Arc<ForwardAuth>) {
        self.coverage.forward_auth.get_or_init(|| settings);
    }

    /// Where this node's settings for forward-auth do not fit the policy in force.
    pub fn forward_auth_warnings(self) -> Vec<String> {
        let Some(settings) = self.coverage.forward_auth.get() else {
            return Vec::new();
        };
        let policy = &self.core.loaded_arc().policy;
        let apis: Vec<&Handle> = api_handles(policy).collect();
        let has_proxies = apis.iter().any(|api| settings.is_queried(api));

        let mut warnings = Vec::new();
        for api in &apis {
            // If proxies ask only other APIs, the checks of this one come in another way.
            let has_other_callers =
                has_proxies && self.cells.checks(api.api_number(), OutcomeLabel::Allow) > 0;
            if settings.is_queried(api) || settings.is_expected() && !has_other_callers {
                warnings.extend(settings.unreachable_attributes(api));
            }
        }
        warnings.extend(settings.unused_entries(&apis));

        if warnings.len() > WARNINGS_MAX {
            let more = warnings.drain(WARNINGS_MAX - 1..).len();
            warnings.push(format!("{more} more warnings about forward-auth are left out"));
        }
        warnings
    }

    /// Those of [`Sampler::forward_auth_warnings`] that the log does not have for this policy yet.
    pub fn new_forward_auth_warnings(self) -> Vec<String> {
        let coverage = self.coverage;
        let Some(settings) = coverage.forward_auth.get() else { return Vec::new() };
        let mut logged = lock(&coverage.logged);
        let policy = &self.core.loaded_arc().policy;
        let queried_apis = api_handles(policy).filter(|api| settings.is_queried(api)).count();

        if logged.version.replace(policy.version()) != Some(policy.version()) {
            logged.messages.clear();
        } else if logged.queried_apis == queried_apis {
            return Vec::new();
        }
        logged.queried_apis = queried_apis;

        let mut due = self.forward_auth_warnings();
        let before = core::mem::replace(&mut logged.messages, due.clone());
        due.retain(|sentence| !before.contains(sentence));
        due
    }
}

impl WatchedApi {
    fn new(policy: &Policy, api: &Handle) -> Self {
        Self {
            version: policy.version(),
            coverage: PolicyCoverage::new(api),
            counts_before: Vec::new(),
            sample_budget: SAMPLE_BURST_MAX,
            excess: 0,
        }
    }

    /// Starts anew if the policy has changed, because an edit may have killed a limit that worked.
    fn sync_policy(&mut self, policy: &Policy, api: &Handle, cells: &Cells) {
        if self.version != policy.version() {
            let earlier = core::mem::replace(self, Self::new(policy, api));
            self.coverage.inherit(earlier.coverage);
            self.counts_before = exact_counts(cells, api);
        }
    }

    /// After how many checks the next sample is due. Even distances could keep missing one sort of
    /// request in regular traffic.
    fn next_stride(&mut self, nanos: u64) -> u64 {
        if self.sample_budget > 0 {
            self.sample_budget -= 1;
            return 1;
        }
        self.excess += 1;
        1 + mix(nanos) % (self.excess * STRIDE_STEP)
    }
}

fn api_handles(policy: &Policy) -> impl Iterator<Item = &Handle> {
    policy.handles().iter().filter(|handle| handle.class().is_none())
}

/// For each rule and then each limit, a count that grows whenever it applies.
fn exact_counts(cells: &Cells, api: &Handle) -> Vec<u64> {
    let rules = api.rules().iter().map(|rule| cells.sum(|worker| worker.rule(rule.metric_id)));
    rules.chain(api.limits().iter().map(|limit| exact_count(cells, api, limit))).collect()
}

/// Checks without an amount are left out, and so are denials in shadow mode, which may be for a
/// missing attribute.
fn exact_count(cells: &Cells, api: &Handle, limit: &Limit) -> u64 {
    let id = limit.id.0;
    let mut count = cells.sum(|worker| &worker.limit(id).deny);
    if !limit.charging.counts_reports() && api.meter(REQUESTS) == Some(limit.pricing.meter.into()) {
        count += cells.sum(|worker| &worker.limit(id).denied_elsewhere);
    }
    count.saturating_add(cells.sum(|worker| &worker.limit(id).units))
}
