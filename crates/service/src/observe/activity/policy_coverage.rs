//! Finds limits and rules that never apply to real traffic, by keeping a [`PolicyCoverage`] for
//! each API.
//!
//! Working out why a limit was skipped is too slow to do for every check, so each API has a budget
//! of samples:
//!
//! | traffic | checks sampled |
//! | --- | --- |
//! | within the budget | all |
//! | beyond the budget | at random intervals, which grow until the next refill |
//!
//! The work is therefore bounded, and other checks cost one comparison. The exact metric counters
//! correct the samples, so a limit or rule that has applied even once is not reported.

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

/// The capacity of an API's sample budget.
const SAMPLE_BURST_MAX: u64 = 1000;

/// The refill rate of the sample budgets, divided among the APIs whose budget is not full.
const SAMPLES_PER_SECOND: u64 = 20;

/// How much the maximum distance between samples grows with each sample beyond the budget.
const STRIDE_STEP: u64 = 128;

/// How many checks must have had cost 1 before a missing cost header is reported.
const CHECKS_MIN: u64 = 20;

/// How long an attribute counts as recently seen.
const RECENT_ATTRIBUTE_SECONDS: u64 = 600;

const WARNINGS_MAX: usize = 20;

/// An upper bound on an entry's encoded size, excluding its names and messages.
const ENTRY_BYTES: usize = 48;

#[derive(Default)]
pub(in crate::observe) struct CoverageTracker {
    apis: Mutex<BTreeMap<Box<str>, WatchedApi>>,
    forward_auth: OnceLock<Arc<ForwardAuth>>,
    logged: Mutex<LoggedWarnings>,
}

struct WatchedApi {
    /// The policy version that `coverage` describes.
    version: u64,
    coverage: PolicyCoverage,
    /// The result of `exact_counts` when that policy took effect. Empty for the first policy.
    counts_before: Vec<u64>,
    sample_budget: u64,
    /// Samples taken beyond the budget since the last refill.
    excess: u64,
}

/// The forward-auth warnings already logged, and the state they were computed from.
#[derive(Default)]
struct LoggedWarnings {
    version: Option<u64>,
    queried_apis: usize,
    messages: Vec<String>,
}

/// The limits and rules of one API that have not applied under the current policy. Nodes exchange
/// this type.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ApiCoverage {
    pub api: String,
    pub never_applied: Vec<UnmatchedTarget>,
    /// Informational findings, which raise no alarm.
    pub notes: Vec<String>,
}

/// A limit or rule that has never applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnmatchedTarget {
    pub api: String,
    /// `limit`, `deny` or `bypass`.
    pub kind: String,
    /// The limit's name or the rule's title.
    pub name: String,
    /// How many requests the limit or rule skipped because of a missing attribute.
    pub skipped: u64,
    /// The likely cause, in human-readable form.
    pub cause: String,
}

/// A check or report that has been selected for sampling.
pub(crate) struct DueSample<'a> {
    pub(crate) policy: &'a Policy,
    pub(crate) handle: &'a Handle,
    pub(crate) sample_kind: SampleKind,
    pub(crate) worker: &'a WorkerCells,
    pub(crate) cell: &'a SampledCell,
}

impl ApiCoverage {
    /// Drops entries from the end until the encoded size is about `bytes_max`.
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

    /// Keeps only the entries that another node also reports, with the cause from the node that
    /// skipped more checks.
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

/// A view of the service that samples checks and reports policy coverage.
#[derive(Clone, Copy)]
pub struct Sampler<'a> {
    pub(in crate::observe) core: &'a Core,
    pub(in crate::observe) coverage: &'a CoverageTracker,
    pub(in crate::observe) cells: &'a Cells,
}

impl Sampler<'_> {
    /// Calls `examine` to add a request to the coverage.
    ///
    /// Never blocks. If the lock is contended, the next sample represents this request too.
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

    /// Refills the sample budgets, and has the workers sample their next check. Call it once per
    /// second.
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

    /// Returns the sampled coverage corrected by the exact counters, or `None` without samples
    /// under this policy.
    fn api_coverage(self, policy: &Policy, api: &Handle) -> Option<PolicyCoverage> {
        let apis = lock(&self.coverage.apis);
        let watched = apis.get(api.api()).filter(|watched| watched.version == policy.version())?;
        let mut policy_coverage = watched.coverage.clone();
        let before = watched.counts_before.clone();
        drop(apis);

        let counts = exact_counts(self.cells, api);
        let has_grown =
            |position: usize| counts[position] > before.get(position).copied().unwrap_or(0);
        for rule in (0..api.rules().len()).filter(|rule| has_grown(*rule)) {
            policy_coverage.record_rule_applied(rule);
        }
        for (position, limit) in (api.rules().len()..).zip(api.limits()) {
            // Adjustments, settlements and reports at other nodes show only in the table.
            let is_charged_elsewhere = policy_coverage.awaits_units(api, limit)
                && self.core.state.table().keys_of(limit.id) > 0;
            if has_grown(position) || is_charged_elsewhere {
                policy_coverage.record_limit_applied(api, limit);
            }
        }
        (policy_coverage.checks() > 0).then_some(policy_coverage)
    }

    /// Returns the signs of misconfiguration in an API's checks.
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
                "all requests to `{}` had cost 1: check that the proxy sets `{header}`",
                api.api()
            );
            findings.push(Finding { kind: FindingKind::Info, message });
        }
        findings
    }

    /// Returns this node's coverage of each API that has had checks under the current policy.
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

    /// Returns the attributes that recently sampled requests had, by API.
    pub(super) fn recent_attributes(self) -> BTreeMap<String, Vec<String>> {
        let since = (self.core.uptime().get() / SECOND).saturating_sub(RECENT_ATTRIBUTE_SECONDS);
        let seen = |watched: &WatchedApi| {
            watched.coverage.attributes_seen_since(since).map(str::to_owned).collect()
        };
        let apis = lock(&self.coverage.apis);
        apis.iter().map(|(api, watched)| (api.to_string(), seen(watched))).collect()
    }

    /// Registers the forward-auth settings. Only the first call has an effect.
    pub fn watch_forward_auth(self, settings: Arc<ForwardAuth>) {
        self.coverage.forward_auth.get_or_init(|| settings);
    }

    /// Returns warnings about mismatches between the forward-auth settings and the policy.
    pub fn forward_auth_warnings(self) -> Vec<String> {
        let Some(settings) = self.coverage.forward_auth.get() else {
            return Vec::new();
        };
        let policy = &self.core.loaded_arc().policy;
        let apis: Vec<&Handle> = api_handles(policy).collect();
        let has_proxies = apis.iter().any(|api| settings.is_queried(api));

        let mut warnings = Vec::new();
        for api in &apis {
            // If proxies query only other APIs, this API's checks arrive through another frontend.
            let has_other_callers =
                has_proxies && self.cells.checks(api.api_number(), OutcomeLabel::Allow) > 0;
            if settings.is_queried(api) || settings.is_expected() && !has_other_callers {
                warnings.extend(settings.unreachable_attributes(api));
            }
        }
        warnings.extend(settings.unused_entries(&apis));

        if warnings.len() > WARNINGS_MAX {
            let more = warnings.drain(WARNINGS_MAX - 1..).len();
            warnings.push(format!("{more} more forward-auth warnings are not shown"));
        }
        warnings
    }

    /// Returns the forward-auth warnings that have not yet been logged under the current policy.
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
        due.retain(|message| !before.contains(message));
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

    /// Resets the coverage if the policy has changed, because an edit may have broken a limit that
    /// used to apply.
    fn sync_policy(&mut self, policy: &Policy, api: &Handle, cells: &Cells) {
        if self.version != policy.version() {
            let earlier = core::mem::replace(self, Self::new(policy, api));
            self.coverage.inherit(earlier.coverage);
            self.counts_before = exact_counts(cells, api);
        }
    }

    /// Returns the number of checks until the next sample. The stride is pseudorandom, so that it
    /// does not align with periodic traffic.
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

/// Returns a counter for each rule and then each limit of `api`, which grows when that rule or
/// limit applies.
fn exact_counts(cells: &Cells, api: &Handle) -> Vec<u64> {
    let rules = api.rules().iter().map(|rule| cells.sum(|worker| worker.rule(rule.metric_id)));
    rules.chain(api.limits().iter().map(|limit| exact_count(cells, api, limit))).collect()
}

/// Returns a counter that grows when `limit` applies. It omits checks without an amount, and shadow
/// denials, which may be due to a missing attribute.
fn exact_count(cells: &Cells, api: &Handle, limit: &Limit) -> u64 {
    let id = limit.id.0;
    let mut count = cells.sum(|worker| &worker.limit(id).deny);
    if !limit.charging.counts_reports() && api.meter(REQUESTS) == Some(limit.pricing.meter.into()) {
        count += cells.sum(|worker| &worker.limit(id).denied_elsewhere);
    }
    count.saturating_add(cells.sum(|worker| &worker.limit(id).units))
}
