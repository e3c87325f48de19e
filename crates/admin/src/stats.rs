//! Renders `GET /metrics`. [`catalog`] declares the metrics.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::local::{LocalStats, UnchargedReason};
use tollkeeper_engine::reservation::RECORDS_MAX;
use tollkeeper_engine::time::{SECOND, UtcTime};
use tollkeeper_platform::build;
use tollkeeper_platform::metrics::catalog::{self, INLINE};
use tollkeeper_platform::metrics::cells::{Cells, OutcomeLabel, Protocol};
use tollkeeper_platform::metrics::export::MetricsPage;
use tollkeeper_platform::metrics::process::ProcessStats;
use tollkeeper_policy::{AttributeSlot, Rule, SlotUse, version_text};
use tollkeeper_service::observe::activity::ApiAlarm;
use tollkeeper_service::operator::shorten_label;
use tollkeeper_service::{LoadedPolicy, RedisLimiter, Service, UnservedCause};

use super::monitor::NodeMonitor;

pub(super) fn render(service: &Service, node_monitor: &NodeMonitor) -> String {
    let loaded = service.loaded();
    let mut page = MetricsPage::default();
    write_apis(&mut page, service, &loaded);
    write_local_fallback(&mut page, &service.local_fallback().stats());
    write_limits(&mut page, service, &loaded);
    write_stores(&mut page, service);
    write_ports(&mut page, service, node_monitor);
    write_webhook_events(&mut page, service);
    write_reservations(&mut page, service);
    write_durations(&mut page, service.cells());
    write_policy(&mut page, service, &loaded);
    write_build_and_uptime(&mut page, service, node_monitor);
    service.peers().write_metrics(&mut page);
    // A cluster node reports its snapshots with the cluster's metrics.
    if service.snapshots().are_enabled() && !service.is_in_cluster() {
        write_snapshots(&mut page, service);
    }
    write_process(&mut page, &ProcessStats::collect());
    page.into_text()
}

fn write_apis(page: &mut MetricsPage, service: &Service, loaded: &LoadedPolicy) {
    use OutcomeLabel::{Allow, Deny, Error, Unavailable, Unmatched};

    let cells = service.cells();
    let decisions = loaded.apis().map(|(name, api)| {
        let checks = |outcome| cells.checks(api, outcome);
        (name, checks(Allow) + checks(Unmatched), checks(Deny), checks(Unavailable), checks(Error))
    });
    // All inline limits share one entry, which counts each check once.
    let inline_denials = cells.sum(|worker| &worker.limit(LimitId::INLINE.0).deny);
    let inline = (INLINE, allowed_by_limit(cells, LimitId::INLINE.0), inline_denials, 0, 0);
    let checks = decisions.chain([inline]).flat_map(|(name, allow, deny, unavailable, error)| {
        [("allow", allow), ("deny", deny), ("unavailable", unavailable), ("error", error)]
            .map(|(decision, count)| ([name, decision], count))
    });
    page.write_rows(&catalog::CHECKS, checks);

    page.write_rows(&catalog::UNMATCHED, per_api(loaded, |api| cells.checks(api, Unmatched)));
    page.write_rows(
        &catalog::FROM_SHARE,
        per_api(loaded, |api| cells.sum(|w| w.share_decisions(api))),
    );
    page.write_rows(&catalog::UNAVAILABLE, per_api(loaded, |api| cells.checks(api, Unavailable)));
    page.write_rows(&catalog::REPORTS, per_api(loaded, |api| cells.sum(|w| w.reports(api))));
    let (waiters, waits) = service.permit_queue().stats();
    page.write_single(&catalog::PERMIT_WAITERS, waiters as u64);
    page.write_wait_histogram(&catalog::PERMIT_WAIT, &waits);

    let alarms = loaded.apis().flat_map(|(name, api)| {
        ApiAlarm::ALL
            .map(|alarm| ([name, alarm.name()], service.activity().has_api_alarm(alarm, api)))
    });
    page.write_rows(&catalog::API_ALARM, alarms);
}

fn write_local_fallback(page: &mut MetricsPage, local: &LocalStats) {
    page.write_rows(
        &catalog::FALLBACK_DECISIONS,
        [(["allow"], local.allowed), (["deny"], local.denied)],
    );
    page.write_single(&catalog::FALLBACK_CHARGED, local.charged);
    let reasons = UnchargedReason::ALL.map(|reason| [reason.name()]);
    page.write_rows(&catalog::FALLBACK_UNCHARGED, reasons.into_iter().zip(local.uncharged));
    page.write_single(&catalog::FALLBACK_PENDING, local.pending);
    page.write_single(&catalog::FALLBACK_UNREFUNDED, local.unrefunded);
    page.write_single(&catalog::FALLBACK_COUNTERS, local.counters);
    page.write_single(&catalog::FALLBACK_EVICTED, local.evicted);
}

fn write_limits(page: &mut MetricsPage, service: &Service, loaded: &LoadedPolicy) {
    let cells = service.cells();
    let decisions = labeled_limits(loaded).flat_map(|([api, limit], id)| {
        let counts = [
            ("allow", allowed_by_limit(cells, id.0)),
            ("deny", cells.sum(|worker| &worker.limit(id.0).deny)),
            ("shadow_deny", cells.sum(|worker| &worker.limit(id.0).shadow_deny)),
        ];
        counts.map(|(outcome, count)| ([api.clone(), limit.clone(), outcome.to_owned()], count))
    });
    page.write_rows(&catalog::DECISIONS, decisions);
    page.write_rows(&catalog::UNITS, per_limit(loaded, |id| cells.sum(|w| &w.limit(id.0).units)));
    page.write_rows(&catalog::RULES, per_rule(loaded, |rule| cells.sum(|w| w.rule(rule))));
    page.write_rows(
        &catalog::LIMIT_SKIPS,
        per_limit(loaded, |id| cells.sum(|w| w.limit_skips(id.0))),
    );
    page.write_rows(
        &catalog::RULE_SKIPS,
        per_rule(loaded, |rule| cells.sum(|w| w.rule_skips(rule))),
    );

    let missing = missing_attributes(cells, loaded);
    page.write_rows(
        &catalog::MISSING_ATTRIBUTES,
        missing.map(|(api, slot, denials)| ([api, &*slot.name], denials)),
    );
    page.write_rows(&catalog::KEYS, per_limit(loaded, |id| service.state().table().keys_of(id)));
    page.write_rows(
        &catalog::REFUSED_KEYS,
        per_limit(loaded, |id| service.capacity().refused_keys(id)),
    );
}

fn write_stores(page: &mut MetricsPage, service: &Service) {
    let usage = service.state().table().usage();
    let memory = service.memory().stats();
    page.write_single(&catalog::KEYS_MAX, usage.keys_max);
    page.write_single(&catalog::MEMORY_BUDGET, memory.budget);
    page.write_single(&catalog::MEMORY_STATE, memory.used);
    page.write_single(&catalog::MEMORY_STATE_MAX, memory.max);
    page.write_single(&catalog::MEMORY_IDLE, memory.idle);

    let totals_fullness = service.capacity().totals_utilization();
    let lacks_capacity = totals_fullness.iter().any(|(_, fullness)| *fullness >= 1.0);
    let denials_are_failing = service.denial_spans().failure().is_some();
    let failing = [(["totals"], lacks_capacity), (["denials"], denials_are_failing)];
    page.write_single(&catalog::TOTALS_BYTES, service.state().totals().bytes());
    page.write_rows(&catalog::HISTORY_FAILING, failing);
    page.write_rows(
        &catalog::TOTALS_UTILIZATION,
        totals_fullness.into_iter().map(|(api, fill)| ([api], fill)),
    );

    let ids = service.state().idempotency_stats(service.now().time);
    page.write_single(&catalog::IDEMPOTENCY_KEYS, ids.ids);
    page.write_single(&catalog::IDEMPOTENCY_KEYS_BYTES, ids.bytes);
    page.write_single(&catalog::IDEMPOTENCY_KEYS_EVICTED, ids.evicted);
    page.write_single(
        &catalog::IDEMPOTENCY_KEYS_EVICTED_AFTER,
        ids.evicted_after.map_or(0, |evicted_after| evicted_after.as_secs_ceil()),
    );

    let stored = service.state().store().size();
    page.write_single(&catalog::TABLE_BYTES, usage.bytes);
    page.write_single(&catalog::REDIS_BYTES, stored.bytes);
    page.write_single(&catalog::REDIS_BYTES_MAX, service.memory().redis_bytes_max());
    let redis_requests = RedisLimiter::all().flat_map(|project| {
        let requests = service.redis().requests(project);
        [("allow", requests.allowed), ("deny", requests.denied), ("error", requests.undecided)]
            .map(|(outcome, count)| ([project.name(), outcome], count))
    });
    page.write_rows(&catalog::REDIS_REQUESTS, redis_requests);
}

fn write_ports(page: &mut MetricsPage, service: &Service, node_monitor: &NodeMonitor) {
    let cells = service.cells();
    let requests =
        |p| cells.sum_for_protocol(p, |w| &w.requests) + cells.sum_for_protocol(p, |w| &w.probes);
    page.write_rows(&catalog::REQUESTS, per_protocol(requests));
    page.write_rows(
        &catalog::REQUEST_ERRORS,
        per_protocol(|p| cells.sum_for_protocol(p, |w| &w.errors)),
    );
    page.write_rows(
        &catalog::AUTH_FAILURES,
        per_protocol(|p| cells.sum_for_protocol(p, |w| &w.auth_failures)),
    );

    let unserved = |protocol, cause| service.connections(protocol).unserved.count(cause);
    let failed_handshakes = per_protocol(|p| unserved(p, UnservedCause::TlsHandshake));
    page.write_rows(&catalog::FAILED_HANDSHAKES, failed_handshakes);
    let causes = Protocol::ALL.into_iter().flat_map(|protocol| {
        UnservedCause::ALL.map(|cause| ([protocol.name(), cause.name()], unserved(protocol, cause)))
    });
    page.write_rows(&catalog::UNSERVED, causes);

    let expirations = node_monitor.certificates().into_iter();
    let expirations = expirations.map(|(file, at)| ([file], at.as_nanos() / SECOND));
    page.write_rows(&catalog::CERTIFICATES, expirations);
    page.write_rows(&catalog::CONNECTIONS, per_protocol(|p| service.connections(p).open()));
    let maxima = per_protocol(|p| service.connections(p).effective_max());
    page.write_rows(&catalog::CONNECTIONS_MAX, maxima);
    page.write_rows(&catalog::WORKERS, per_protocol(|p| service.connections(p).workers()));
    page.write_single(&catalog::CONNECTIONS_DROPPED, cells.sum(|w| &w.connections_dropped));
}

fn write_webhook_events(page: &mut MetricsPage, service: &Service) {
    let counts = service.webhook_events().counts();
    let outcomes = [
        (["delivered"], counts.delivered),
        (["failed"], counts.failed),
        (["dropped"], counts.dropped),
    ];
    page.write_rows(&catalog::WEBHOOK_EVENTS, outcomes);
}

fn write_reservations(page: &mut MetricsPage, service: &Service) {
    let counts = service.state().reservations().counts();
    page.write_single(&catalog::RESERVATIONS_OPEN, counts.open);
    page.write_single(
        &catalog::RESERVATIONS_UTILIZATION,
        counts.records as f64 / RECORDS_MAX as f64,
    );
    let ends = [
        (["settled"], counts.settled),
        (["cancelled"], counts.cancelled),
        (["expired"], counts.expired),
    ];
    page.write_rows(&catalog::RESERVATIONS, ends);
}

fn write_durations(page: &mut MetricsPage, cells: &Cells) {
    let durations = per_protocol(|p| {
        (cells.durations(p), cells.sum_for_protocol(p, |w| &w.duration_sum_nanos))
    });
    page.write_histogram(&catalog::DURATION, durations);
}

fn write_policy(page: &mut MetricsPage, service: &Service, loaded: &LoadedPolicy) {
    let version = version_text(loaded.policy.version());
    let origin = shorten_label(&loaded.origin).into_owned();
    page.write_rows(&catalog::POLICY_INFO, [([&version, &origin], 1)]);
    let reloads = service.reloads();
    let results = [(["success"], reloads.succeeded()), (["failure"], reloads.failed())];
    page.write_rows(&catalog::POLICY_RELOADS, results);
    page.write_single(&catalog::POLICY_LOADED, loaded.loaded_at.as_nanos() as f64 / 1e9);
}

fn write_build_and_uptime(page: &mut MetricsPage, service: &Service, node_monitor: &NodeMonitor) {
    page.write_rows(&catalog::BUILD_INFO, [([env!("CARGO_PKG_VERSION"), build::KIND], 1)]);
    page.write_single(&catalog::UPTIME, service.uptime().get() as f64 / 1e9);
    page.write_single(&catalog::WALL_OFFSET, node_monitor.wall_offset_nanos() as f64 / 1e9);
}

fn write_snapshots(page: &mut MetricsPage, service: &Service) {
    let cells = &service.cells().snapshots;
    let load = |cell: &AtomicU64| cell.load(Ordering::Relaxed);
    let outcomes = [(["written"], load(&cells.written)), (["failed"], load(&cells.failed))];
    page.write_rows(&catalog::SNAPSHOTS, outcomes);
    if let taken_at @ 1.. = load(&cells.taken_at) {
        let age = service.now().utc - UtcTime::from_nanos(taken_at);
        page.write_single(&catalog::SNAPSHOT_AGE, age.get() as f64 / 1e9);
    }
    page.write_single(&catalog::SNAPSHOT_DURATION, load(&cells.duration_nanos) as f64 / 1e9);
    page.write_single(&catalog::SNAPSHOT_BYTES, load(&cells.bytes));
    page.write_single(&catalog::SNAPSHOT_PRE_IMAGES, load(&cells.pre_images));
}

fn write_process(page: &mut MetricsPage, process: &ProcessStats) {
    page.write_single(&catalog::RESIDENT, process.resident_bytes);
    page.write_single(&catalog::CPU, process.cpu_seconds);
    page.write_single(&catalog::OPEN_FDS, process.open_fds);
    page.write_single(&catalog::MAX_FDS, process.max_fds);
    page.write_single(&catalog::START_TIME, process.start_time_seconds);
}

/// Returns one row per API, and a row of 0 for inline limits.
fn per_api(
    loaded: &LoadedPolicy,
    count: impl Fn(usize) -> u64,
) -> impl Iterator<Item = ([&str; 1], u64)> {
    loaded.apis().map(move |(name, api)| ([name], count(api))).chain([([INLINE], 0)])
}

fn per_limit(
    loaded: &LoadedPolicy,
    count: impl Fn(LimitId) -> u64,
) -> impl Iterator<Item = ([String; 2], u64)> {
    labeled_limits(loaded).map(move |(labels, id)| (labels, count(id)))
}

fn per_rule(
    loaded: &LoadedPolicy,
    count: impl Fn(u16) -> u64,
) -> impl Iterator<Item = ([String; 3], u64)> {
    distinct_rules(loaded).map(move |(api, rule)| {
        ([api.to_owned(), rule.effect.name().to_owned(), rule.title()], count(rule.metric_id))
    })
}

fn per_protocol<V>(value: impl Fn(Protocol) -> V) -> impl Iterator<Item = ([&'static str; 1], V)> {
    Protocol::ALL.into_iter().map(move |protocol| ([protocol.name()], value(protocol)))
}

/// Returns the `api` and `limit` labels of every limit, and one entry for all inline limits.
fn labeled_limits(loaded: &LoadedPolicy) -> impl Iterator<Item = ([String; 2], LimitId)> {
    let limits = loaded.policy.limits().iter();
    limits
        .map(|limit| ([limit.api.to_string(), qualified_name(limit)], limit.id))
        .chain([([INLINE.to_owned(), INLINE.to_owned()], LimitId::INLINE)])
}

fn qualified_name(limit: &tollkeeper_policy::LimitInfo) -> String {
    match &*limit.window {
        "" => limit.name.to_string(),
        window => format!("{}.{window}", limit.name),
    }
}

/// Counts the checks that the limit allowed, including those that another limit denied.
fn allowed_by_limit(cells: &Cells, limit: u16) -> u64 {
    cells.sum(|worker| &worker.limit(limit).allow)
        + cells.sum(|worker| &worker.limit(limit).denied_elsewhere)
}

/// Returns each API's rules. Rules with the same name share a count, so each name appears once.
pub(super) fn distinct_rules(loaded: &LoadedPolicy) -> impl Iterator<Item = (&str, &Rule)> {
    let mut listed = HashSet::new();
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    apis.flat_map(|handle| handle.rules().iter().map(|rule| (handle.api(), rule)))
        .filter(move |(api, rule)| listed.insert((*api, rule.effect.name(), rule.title())))
}

/// Returns each attribute that a limit may need, with its API and the number of requests denied
/// because it was missing or invalid.
pub(super) fn missing_attributes<'l>(
    cells: &Cells,
    loaded: &'l LoadedPolicy,
) -> impl Iterator<Item = (&'l str, &'l AttributeSlot, u64)> {
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    let slots = apis.flat_map(|api| api.slots().iter().map(|slot| (api.api(), slot)));
    slots
        .filter(|(_, slot)| slot.slot_use != SlotUse::Text)
        .map(|(api, slot)| (api, slot, cells.sum(|worker| worker.rule(slot.metric_id))))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tollkeeper_frontends::PortAccess;
    use tollkeeper_policy::{Permissions, Principals};
    use tollkeeper_service::fuzz::{ServiceKind, service};

    use super::*;

    /// Renders the page of a single node, and appends the snapshot metrics, which need a data
    /// directory otherwise.
    fn single_node_page() -> String {
        let service = service(ServiceKind::default(), 100);
        let port_access = PortAccess::new(None, true, Permissions::ALL, Principals::default());
        let node_monitor = NodeMonitor::start(&service, Arc::new(port_access));
        let taken_at = service.now().utc.as_nanos();
        service.cells().snapshots.taken_at.store(taken_at, Ordering::Relaxed);
        let mut snapshots = MetricsPage::default();
        write_snapshots(&mut snapshots, &service);
        render(&service, &node_monitor) + &snapshots.into_text()
    }

    #[test]
    fn a_standalone_node_has_no_cluster_metrics() {
        assert!(!single_node_page().contains("tollkeeper_cluster_"));
    }

    /// Each metric has one description and one type, before its lines. Names end with their unit.
    /// All counters end with `_total`, and no other metric does.
    #[test]
    fn names_keep_the_rules() {
        let page = single_node_page();
        let mut known = Vec::new();
        for line in page.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').unwrap();
                assert!(!known.contains(&name), "{name} twice");
                known.push(name);
                assert!(name.starts_with("tollkeeper_") || name.starts_with("process_"), "{name}");
                assert_eq!(kind == "counter", name.ends_with("_total"), "{name}");
                assert!(!["_ms", "_ns", "_nanos", "_kb"].iter().any(|unit| name.ends_with(unit)));
            } else if !line.starts_with('#') {
                let name = known.last().unwrap();
                assert!(line.starts_with(name), "{line} comes after {name}");
            }
        }
        let helps = page.lines().filter(|line| line.starts_with("# HELP ")).count();
        assert_eq!(helps, known.len());
    }
}
