//! Builds the response of `GET /v1/status`.

use std::sync::atomic::Ordering;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::time::Nanos;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_platform::metrics::cells::{OutcomeLabel, Protocol};
use tollkeeper_policy::version_text;
use tollkeeper_service::operator::printable_label;
use tollkeeper_service::{LoadedPolicy, Service, default_limit_keys_max};

use super::bodies::{
    CertificateStatus, LimitStatus, MemoryStatus, MissingAttribute, PolicyStatus, ReloadFailure,
    RuleStatus, Status, Utilization,
};
use super::monitor::{CheckRates, CheckSample, NodeMonitor};
use super::stats::{distinct_rules, missing_attributes};

impl Status {
    pub(super) fn new(service: &Service, monitor: &NodeMonitor) -> Self {
        let loaded = service.loaded();
        let usage = service.state().table().usage();
        let reloads = service.reloads();
        let now = service.now();
        let default_keys_max = default_limit_keys_max(usage.keys_max);
        let CheckRates { checks, denials } = monitor.rates(CheckSample::capture(service));

        let coverage = service.sampler().coverage();
        let missing =
            missing_attributes(service.cells(), &loaded).filter_map(|(api, slot, denials)| {
                let last =
                    service.denials().last_missing(slot.metric_id).filter(|_| denials > 0)?;
                let age_seconds = now.time.since(last).get() as f64 / 1e9;
                let api = api.to_owned();
                let attribute = slot.name.to_string();
                let invalid =
                    service.denials().attributes.invalid_count(slot.metric_id).min(denials);
                Some(MissingAttribute { api, attribute, denials, invalid, age_seconds })
            });

        let memory = service.memory().stats();
        let binary = service.connections(Protocol::Binary);
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_seconds: service.uptime().get() as f64 / 1e9,
            starting: !monitor.is_serving.load(Ordering::Relaxed),
            draining: service.is_draining(),
            policy: PolicyStatus {
                origin: printable_label(&service.policy_origin()),
                version: version_text(loaded.policy.version()),
                age_seconds: (now.utc - loaded.loaded_at).get() as f64 / 1e9,
                reloads: reloads.succeeded(),
                failed_reloads: reloads.failed(),
                last_error: reloads.last_failure().map(|(message, at)| ReloadFailure {
                    message,
                    age_seconds: (now.utc - at).get() as f64 / 1e9,
                }),
                overrides: loaded.overrides().records().active_count(service.now().utc) as u64,
                identities: loaded.identities.count() as u64,
            },
            apis: loaded.policy.apis().map(str::to_owned).collect(),
            limits: limits(service, &loaded, default_keys_max),
            rules: rules(service, &loaded),
            inline_keys: Utilization {
                now: service.state().table().keys_of(LimitId::INLINE),
                max: default_keys_max,
            },
            keys: Utilization { now: usage.keys, max: usage.keys_max },
            table_bytes: usage.bytes,
            memory: MemoryStatus {
                budget_bytes: memory.budget,
                source: memory.source,
                state_bytes: Utilization { now: memory.used, max: memory.max },
                idle_bytes: memory.idle,
                smallest_node: memory.smallest_node,
            },
            checks,
            denials,
            missing: missing.collect(),
            alarms: service.monitor().alarms(),
            warnings: service.sampler().forward_auth_warnings(),
            notes: coverage
                .iter()
                .flat_map(|api| api.notes.clone())
                .chain(idle_apis_warning(service, &loaded))
                .collect(),
            never_applied: coverage.into_iter().flat_map(|api| api.never_applied).collect(),
            secret_fingerprint: crate::batches::seed_fingerprint(&loaded.policy),
            wrong_tokens: service.cells().sum(|worker| &worker.auth_failures),
            connections: Utilization { now: binary.open(), max: binary.max() },
            certificates: certificates(monitor, now.utc),
        }
    }
}

fn limits(service: &Service, loaded: &LoadedPolicy, default_keys_max: u64) -> Vec<LimitStatus> {
    let limits = loaded.policy.limits().iter().map(|limit| LimitStatus {
        api: limit.api.to_string(),
        name: limit.name.to_string(),
        window: (!limit.window.is_empty()).then(|| limit.window.to_string()),
        kind: limit.kind.name().to_owned(),
        mode: limit.mode.name().to_owned(),
        keys: service.state().table().keys_of(limit.id),
        keys_max: limit.keys_max.unwrap_or(default_keys_max),
        denials: service.cells().sum(|worker| &worker.limit(limit.id.0).deny),
        matched: service.cells().matched(limit.id.0),
        skipped: service.cells().sum(|worker| worker.limit_skips(limit.id.0)),
    });
    limits.collect()
}

/// How long a standalone node may go without any check before the status mentions it.
const IDLE_SECS_MIN: u64 = 45;

/// Returns a warning if some APIs get checks and others do not, or if a standalone node gets none.
/// The gateway may name the wrong API, or send no checks at all.
fn idle_apis_warning(service: &Service, loaded: &LoadedPolicy) -> Option<String> {
    let mut idle_apis = Vec::new();
    for (name, number) in loaded.apis() {
        if OutcomeLabel::ALL.into_iter().all(|outcome| service.cells().checks(number, outcome) == 0)
        {
            idle_apis.push(name);
        }
    }

    let has_been_idle = service.uptime() >= Nanos::from_secs(IDLE_SECS_MIN)
        && OutcomeLabel::ALL.into_iter().all(|outcome| service.cells().total_checks(outcome) == 0);
    if has_been_idle && !service.is_in_cluster() {
        let advice = "if there is traffic, check that the gateway calls this node. Envoy skips \
            the call if a request lacks the header of an action without `skip_if_absent`";
        return Some(format!("this node has received no checks for any API: {advice}"));
    }

    let only_some_idle = !idle_apis.is_empty() && idle_apis.len() < loaded.apis().count();
    only_some_idle.then(|| {
        format!(
            "this node has received checks for other APIs, but none for `{}`",
            idle_apis.join("` or `")
        )
    })
}

fn rules(service: &Service, loaded: &LoadedPolicy) -> Vec<RuleStatus> {
    let rules = distinct_rules(loaded).map(|(api, rule)| RuleStatus {
        api: api.to_owned(),
        name: rule.title(),
        effect: rule.effect.name().to_owned(),
        matched: service.cells().sum(|worker| worker.rule(rule.metric_id)),
        skipped: service.cells().sum(|worker| worker.rule_skips(rule.metric_id)),
    });
    rules.collect()
}

fn certificates(monitor: &NodeMonitor, now: UtcTime) -> Vec<CertificateStatus> {
    let statuses = monitor.certificates().into_iter().map(|(file, expires_at)| CertificateStatus {
        file: file.to_owned(),
        expires_seconds: (expires_at.as_nanos() as f64 - now.as_nanos() as f64) / 1e9,
    });
    statuses.collect()
}
