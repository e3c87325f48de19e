//! Writes the page of `GET /metrics` from the service's counts. [`catalog`] declares the metrics.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::local::{LocalStats, Uncharged};
use tollkeeper_engine::reservation::RECORDS_MAX;
use tollkeeper_engine::time::{SECOND, UtcTime};
use tollkeeper_platform::build;
use tollkeeper_platform::metrics::catalog::{self, INLINE};
use tollkeeper_platform::metrics::cells::{Cells, OutcomeLabel, Protocol};
use tollkeeper_platform::metrics::export::MetricsPage;
use tollkeeper_platform::metrics::process::Process;
use tollkeeper_policy::{AttributeSlot, Rule, SlotUse, version_text};
use tollkeeper_service::observe::activity::ApiAlarm;
use tollkeeper_service::{LoadedPolicy, RedisLimiter, Service, UnservedCause};

use super::vitals::Vitals;

/// Writes all metrics.
pub(super) fn render(service: &Service, vitals: &Vitals) -> String {
    let loaded = service.loaded();
    let mut page = MetricsPage::default();
    write_apis(&mut page, service, &loaded);
    write_local_answers(&mut page, &service.local_answers().stats());
    write_limits(&mut page, service, &loaded);
    write_stores(&mut page, service);
    write_ports(&mut page, service, vitals);
    write_notices(&mut page, service);
    write_reservations(&mut page, service);
    write_durations(&mut page, service.cells());
    write_policy(&mut page, service, &loaded);
    write_program(&mut page, service, vitals);
    service.peers().write_metrics(&mut page);
    // Those of a cluster's node are among its stats.
    if service.snapshots().are_saved() && !service.is_in_cluster() {
        write_snapshots(&mut page, service);
    }
    write_process(&mut page, &Process::observe());
    page.into_text()
}

fn write_apis(page: &mut MetricsPage, service: &Service, loaded: &LoadedPolicy) {
    use OutcomeLabel::{Allow, Deny, Error, Unavailable, Unmatched};

    let cells = service.cells();
    let decisions = loaded.apis().map(|(name, api)| {
        let checks = |outcome| cells.checks(api, outcome);
        (name, checks(Allow) + checks(Unmatched), checks(Deny), checks(Unavailable), checks(Error))
    });
    // All inline limits share one entry, on which each check is counted once, with its outcome.
    let inline_denials = cells.sum(|worker| &worker.limit(LimitId::INLINE.0).deny);
    let inline = (INLINE, allowed_by_limit(cells, LimitId::INLINE.0), inline_denials, 0, 0);
    let checks = decisions.chain([inline]).flat_map(|(name, allow, deny, unavailable, error)| {
        [("allow", allow), ("deny", deny), ("unavailable", unavailable), ("error", error)]
            .map(|(decision, count)| ([name, decision], count))
    });
    page.each(&catalog::CHECKS, checks);

    page.each(&catalog::UNMATCHED, per_api(loaded, |api| cells.checks(api, Unmatched)));
    page.each(&catalog::FROM_MEMORY, per_api(loaded, |api| cells.sum(|w| w.memory_answers(api))));
    page.each(&catalog::UNAVAILABLE, per_api(loaded, |api| cells.checks(api, Unavailable)));
    page.each(&catalog::REPORTS, per_api(loaded, |api| cells.sum(|w| w.reports(api))));

    let alarms = loaded.apis().flat_map(|(name, api)| {
        ApiAlarm::ALL
            .map(|alarm| ([name, alarm.name()], service.activity().has_api_alarm(alarm, api)))
    });
    page.each(&catalog::API_ALARM, alarms);
}

fn write_local_answers(page: &mut MetricsPage, local: &LocalStats) {
    page.each(&catalog::LOCAL_ANSWERS, [(["allow"], local.allowed), (["deny"], local.denied)]);
    page.single(&catalog::LOCAL_CHARGED, local.charged);
    let reasons = Uncharged::ALL.map(|reason| [reason.name()]);
    page.each(&catalog::LOCAL_UNCHARGED, reasons.into_iter().zip(local.uncharged));
    page.single(&catalog::LOCAL_OPEN, local.open);
    page.single(&catalog::LOCAL_UNREFUNDED, local.unrefunded);
    page.single(&catalog::PRIVATE_COUNTERS, local.counters);
    page.single(&catalog::PRIVATE_DROPPED, local.dropped);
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
    page.each(&catalog::DECISIONS, decisions);
    page.each(&catalog::UNITS, per_limit(loaded, |id| cells.sum(|w| &w.limit(id.0).units)));
    page.each(&catalog::RULES, per_rule(loaded, |rule| cells.sum(|w| w.rule(rule))));
    page.each(&catalog::LIMIT_SKIPS, per_limit(loaded, |id| cells.sum(|w| w.limit_skips(id.0))));
    page.each(&catalog::RULE_SKIPS, per_rule(loaded, |rule| cells.sum(|w| w.rule_skips(rule))));

    let missing = missing_attributes(cells, loaded);
    page.each(&catalog::MISSING, missing.map(|(api, slot, denials)| ([api, &*slot.name], denials)));
    page.each(&catalog::KEYS, per_limit(loaded, |id| service.state().table().keys_of(id)));
    page.each(&catalog::REFUSED_KEYS, per_limit(loaded, |id| service.capacity().refused_keys(id)));
}

fn write_stores(page: &mut MetricsPage, service: &Service) {
    let usage = service.state().table().usage();
    let memory = service.memory().stats();
    page.single(&catalog::KEYS_MAX, usage.keys_max);
    page.single(&catalog::MEMORY_BUDGET, memory.budget);
    page.single(&catalog::MEMORY_STATE, memory.used);
    page.single(&catalog::MEMORY_STATE_MAX, memory.max);
    page.single(&catalog::MEMORY_IDLE, memory.idle);

    let totals_fullness = service.capacity().totals_fullness();
    let lacks_capacity = totals_fullness.iter().any(|(_, fullness)| *fullness >= 1.0);
    let denials_are_failing = service.denial_spans().failure().is_some();
    let failing = [(["totals"], lacks_capacity), (["denials"], denials_are_failing)];
    page.single(&catalog::TOTALS_BYTES, service.state().totals().bytes());
    page.each(&catalog::HISTORY_FAILING, failing);
    page.each(&catalog::TOTALS_FILL, totals_fullness.into_iter().map(|(api, fill)| ([api], fill)));

    let ids = service.state().id_stats(service.now().time);
    page.single(&catalog::REQUEST_IDS, ids.ids);
    page.single(&catalog::REQUEST_IDS_BYTES, ids.bytes);
    page.single(&catalog::REQUEST_IDS_DISPLACED, ids.displaced);
    page.single(&catalog::REQUEST_IDS_LASTED, ids.lasted.map_or(0, |lasted| lasted.as_secs_ceil()));

    let stored = service.state().store().size();
    page.single(&catalog::TABLE_BYTES, usage.bytes);
    page.single(&catalog::REDIS_BYTES, stored.bytes);
    page.single(&catalog::REDIS_BYTES_MAX, service.memory().redis_bytes_max());
    let redis_requests = RedisLimiter::all().flat_map(|project| {
        let requests = service.redis().requests(project);
        [("allow", requests.allowed), ("deny", requests.denied), ("error", requests.undecided)]
            .map(|(outcome, count)| ([project.name(), outcome], count))
    });
    page.each(&catalog::REDIS_REQUESTS, redis_requests);
}

fn write_ports(page: &mut MetricsPage, service: &Service, vitals: &Vitals) {
    let cells = service.cells();
    let requests = |p| cells.sum_of(p, |w| &w.requests) + cells.sum_of(p, |w| &w.probes);
    page.each(&catalog::REQUESTS, per_protocol(requests));
    page.each(&catalog::REQUEST_ERRORS, per_protocol(|p| cells.sum_of(p, |w| &w.errors)));
    page.each(&catalog::WRONG_TOKENS, per_protocol(|p| cells.sum_of(p, |w| &w.wrong_tokens)));

    let unserved = |protocol, cause| service.connections(protocol).unserved.count(cause);
    let failed_handshakes = per_protocol(|p| unserved(p, UnservedCause::TlsHandshake));
    page.each(&catalog::FAILED_HANDSHAKES, failed_handshakes);
    let causes = Protocol::ALL.into_iter().flat_map(|protocol| {
        UnservedCause::ALL.map(|cause| ([protocol.name(), cause.name()], unserved(protocol, cause)))
    });
    page.each(&catalog::UNSERVED, causes);

    let expirations = vitals.certificates().into_iter();
    let expirations = expirations.map(|(file, at)| ([file], at.as_nanos() / SECOND));
    page.each(&catalog::CERTIFICATES, expirations);
    page.each(&catalog::CONNECTIONS, per_protocol(|p| service.connections(p).open()));
    page.each(&catalog::CONNECTIONS_MAX, per_protocol(|p| service.connections(p).max()));
    page.each(&catalog::WORKERS, per_protocol(|p| service.connections(p).workers()));
    page.single(&catalog::CONNECTIONS_DROPPED, cells.sum(|w| &w.connections_dropped));
}

fn write_notices(page: &mut MetricsPage, service: &Service) {
    let counts = service.notices().counts();
    let outcomes = [
        (["delivered"], counts.delivered),
        (["failed"], counts.failed),
        (["dropped"], counts.dropped),
    ];
    page.each(&catalog::NOTICES, outcomes);
}

fn write_reservations(page: &mut MetricsPage, service: &Service) {
    let counts = service.state().reservations().counts();
    page.single(&catalog::RESERVATIONS_OPEN, counts.open);
    page.single(&catalog::RESERVATIONS_FILL, counts.records as f64 / RECORDS_MAX as f64);
    let ends = [
        (["settled"], counts.settled),
        (["cancelled"], counts.cancelled),
        (["expired"], counts.expired),
    ];
    page.each(&catalog::RESERVATIONS, ends);
}

fn write_durations(page: &mut MetricsPage, cells: &Cells) {
    let durations = per_protocol(|p| (cells.durations(p), cells.sum_of(p, |w| &w.duration_sum)));
    page.histogram(&catalog::DURATION, durations);
}

fn write_policy(page: &mut MetricsPage, service: &Service, loaded: &LoadedPolicy) {
    let version = version_text(loaded.policy.version());
    page.each(&catalog::POLICY_INFO, [([&version, &loaded.origin], 1)]);
    let reloads = service.reloads();
    let results = [(["success"], reloads.succeeded()), (["failure"], reloads.failed())];
    page.each(&catalog::POLICY_RELOADS, results);
    page.single(&catalog::POLICY_LOADED, loaded.loaded_at.as_nanos() as f64 / 1e9);
}

fn write_program(page: &mut MetricsPage, service: &Service, vitals: &Vitals) {
    page.each(&catalog::BUILD_INFO, [([env!("CARGO_PKG_VERSION"), build::KIND], 1)]);
    page.single(&catalog::UPTIME, service.uptime().get() as f64 / 1e9);
    page.single(&catalog::WALL_OFFSET, vitals.wall_offset_nanos() as f64 / 1e9);
}

fn write_snapshots(page: &mut MetricsPage, service: &Service) {
    let cells = &service.cells().snapshots;
    let load = |cell: &AtomicU64| cell.load(Ordering::Relaxed);
    let outcomes = [(["written"], load(&cells.written)), (["failed"], load(&cells.failed))];
    page.each(&catalog::SNAPSHOTS, outcomes);
    if let taken_at @ 1.. = load(&cells.taken_at) {
        let age = service.now().utc - UtcTime::from_nanos(taken_at);
        page.single(&catalog::SNAPSHOT_AGE, age.get() as f64 / 1e9);
    }
    page.single(&catalog::SNAPSHOT_DURATION, load(&cells.duration) as f64 / 1e9);
    page.single(&catalog::SNAPSHOT_BYTES, load(&cells.bytes));
    page.single(&catalog::SNAPSHOT_BEFORE_IMAGES, load(&cells.before_images));
}

fn write_process(page: &mut MetricsPage, process: &Process) {
    page.single(&catalog::RESIDENT, process.resident_bytes);
    page.single(&catalog::CPU, process.cpu_seconds);
    page.single(&catalog::OPEN_FDS, process.open_fds);
    page.single(&catalog::MAX_FDS, process.max_fds);
    page.single(&catalog::START_TIME, process.start_time_seconds);
}

/// Returns a row for each API, and a zero row for inline checks. `count` gets the API's number.
fn per_api(
    loaded: &LoadedPolicy,
    count: impl Fn(usize) -> u64,
) -> impl Iterator<Item = ([&str; 1], u64)> {
    loaded.apis().map(move |(name, api)| ([name], count(api))).chain([([INLINE], 0)])
}

/// Returns a row for each of the [`labeled_limits`].
fn per_limit(
    loaded: &LoadedPolicy,
    count: impl Fn(LimitId) -> u64,
) -> impl Iterator<Item = ([String; 2], u64)> {
    labeled_limits(loaded).map(move |(labels, id)| (labels, count(id)))
}

/// Returns a row for each of the [`distinct_rules`]. `count` gets the rule's number.
fn per_rule(
    loaded: &LoadedPolicy,
    count: impl Fn(u16) -> u64,
) -> impl Iterator<Item = ([String; 3], u64)> {
    distinct_rules(loaded).map(move |(api, rule)| {
        ([api.to_owned(), rule.effect.name().to_owned(), rule.title()], count(rule.number))
    })
}

fn per_protocol<V>(value: impl Fn(Protocol) -> V) -> impl Iterator<Item = ([&'static str; 1], V)> {
    Protocol::ALL.into_iter().map(move |protocol| ([protocol.name()], value(protocol)))
}

/// Returns the labels `api` and `limit` for each window of each limit, and once for all inline
/// limits.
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

/// Counts the checks that had enough units left in a limit, even if another limit denied them.
fn allowed_by_limit(cells: &Cells, limit: u16) -> u64 {
    cells.sum(|worker| &worker.limit(limit).allow)
        + cells.sum(|worker| &worker.limit(limit).denied_elsewhere)
}

/// Rules with the same name share one count, so each name is listed once.
pub(super) fn distinct_rules(loaded: &LoadedPolicy) -> impl Iterator<Item = (&str, &Rule)> {
    let mut listed = HashSet::new();
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    apis.flat_map(|handle| handle.rules().iter().map(|rule| (handle.api(), rule)))
        .filter(move |(api, rule)| listed.insert((*api, rule.effect.name(), rule.title())))
}

/// Each attribute of each API that a limit may need, and how many requests were denied because it
/// was missing or could not be used.
pub(super) fn missing_attributes<'l>(
    cells: &Cells,
    loaded: &'l LoadedPolicy,
) -> impl Iterator<Item = (&'l str, &'l AttributeSlot, u64)> {
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    let slots = apis.flat_map(|api| api.slots().iter().map(|slot| (api.api(), slot)));
    slots
        .filter(|(_, slot)| slot.slot_use != SlotUse::Text)
        .map(|(api, slot)| (api, slot, cells.sum(|worker| worker.rule(slot.number))))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tollkeeper_frontends::PortAccess;
    use tollkeeper_policy::{Principals, Rights};
    use tollkeeper_service::fuzz::{Kind, service};

    use super::*;

    /// Renders the page of a single node, and appends the snapshot metrics, which need a data
    /// directory otherwise.
    fn single_node_page() -> String {
        let service = service(Kind::default(), 100);
        let port_access = PortAccess::new(None, true, Rights::ALL, Principals::default());
        let vitals = Vitals::start(&service, Arc::new(port_access));
        let taken_at = service.now().utc.as_nanos();
        service.cells().snapshots.taken_at.store(taken_at, Ordering::Relaxed);
        let mut snapshots = MetricsPage::default();
        write_snapshots(&mut snapshots, &service);
        render(&service, &vitals) + &snapshots.into_text()
    }

    #[test]
    fn a_single_node_has_no_cluster_metrics() {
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
