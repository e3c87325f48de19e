//! Collects the stats that `GET /metrics` exports from the service's counts.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::local::{LocalStats, Uncharged};
use tollkeeper_engine::reservation::RECORDS_MAX;
use tollkeeper_engine::time::{SECOND, UtcTime};
use tollkeeper_platform::build;
use tollkeeper_platform::metrics::cells::{Cells, OutcomeLabel, Protocol};
use tollkeeper_platform::metrics::export::{
    ApiStats, HistoryStats, INLINE, LimitStats, LocalAnswerStats, MemoryStats, MissingStats,
    NoticeStats, PolicyStats, PortStats, ProgramStats, ProtocolStats, RedisStats, RequestIdStats,
    ReservationStats, RuleStats, SnapshotStats, Stats, StoreStats, TableStats,
};
use tollkeeper_platform::metrics::process::Process;
use tollkeeper_policy::{AttributeSlot, SlotUse, version_text};
use tollkeeper_service::observe::activity::ApiAlarm;
use tollkeeper_service::{Core, LoadedPolicy, NoticeCounts, RedisLimiter, Service, UnservedCause};

use super::vitals::Vitals;

/// Collects all stats.
pub(super) fn stats(service: &Service, vitals: &Vitals) -> Stats {
    let loaded = service.loaded();
    let reservations = service.state().reservations().counts();
    let cluster = service.peers().stats();
    let reloads = service.reloads();

    let limits = loaded.policy.limits().iter();
    let limits =
        limits.map(|limit| limit_stats(service, &limit.api, qualified_name(limit), limit.id));
    let inline = limit_stats(service, INLINE, INLINE.to_owned(), LimitId::INLINE);
    // All inline limits share one entry, on which each check is counted once, with its outcome.
    let inline_api = ApiStats {
        api: INLINE.to_owned(),
        allow: inline.allow,
        deny: inline.deny,
        ..ApiStats::default()
    };
    let apis = loaded.apis().map(|(name, number)| api_stats(service, number, name));

    Stats {
        apis: apis.chain([inline_api]).collect(),
        limits: limits.chain([inline]).collect(),
        rules: rule_stats(service.cells(), &loaded),
        missing: missing_attributes(service.cells(), &loaded)
            .map(|(api, attribute, denials)| MissingStats {
                api: api.to_owned(),
                attribute: attribute.name.to_string(),
                denials,
            })
            .collect(),
        ports: PortStats {
            protocols: Protocol::ALL.map(|protocol| protocol_stats(service, protocol)).into(),
            certificates: certificate_stats(vitals),
            connections_dropped: service.cells().sum(|worker| &worker.connections_dropped),
        },
        local: local_stats(&service.local_answers().stats()),
        stores: store_stats(service),
        notices: notice_stats(service.notices().counts()),
        reservations: ReservationStats {
            open: reservations.open,
            fill: reservations.records as f64 / RECORDS_MAX as f64,
            settled: reservations.settled,
            cancelled: reservations.cancelled,
            expired: reservations.expired,
        },
        policy: PolicyStats {
            version: version_text(loaded.policy.version()),
            origin: loaded.origin.clone(),
            loaded_at_seconds: loaded.loaded_at.as_nanos() as f64 / 1e9,
            reloads_succeeded: reloads.succeeded(),
            reloads_failed: reloads.failed(),
        },
        program: ProgramStats {
            version: env!("CARGO_PKG_VERSION"),
            build: build::KIND,
            uptime_seconds: service.uptime().get() as f64 / 1e9,
            wall_offset_seconds: vitals.wall_offset_nanos() as f64 / 1e9,
        },
        // Those of a cluster's node are among its stats.
        snapshots: (service.snapshots().are_saved() && cluster.is_none())
            .then(|| snapshot_stats(service)),
        cluster,
        process: Process::observe(),
    }
}

fn qualified_name(limit: &tollkeeper_policy::LimitInfo) -> String {
    match &*limit.window {
        "" => limit.name.to_string(),
        window => format!("{}.{window}", limit.name),
    }
}

fn store_stats(service: &Service) -> StoreStats {
    let stored = service.state().store().size();
    let of_project = |project: RedisLimiter| {
        let requests = service.redis().requests(project);
        let counts =
            [("allow", requests.allowed), ("deny", requests.denied), ("error", requests.undecided)];
        counts.map(move |(outcome, count)| (project.name(), outcome, count))
    };
    let usage = service.state().table().usage();
    let memory = service.memory().stats();
    let totals_fullness = service.capacity().totals_fullness();
    let lacks_capacity = totals_fullness.iter().any(|(_, fullness)| *fullness >= 1.0);

    StoreStats {
        table: TableStats { keys_max: usage.keys_max, bytes: usage.bytes },
        memory: MemoryStats {
            budget: memory.budget,
            state: memory.used,
            state_max: memory.max,
            idle: memory.idle,
        },
        history: HistoryStats {
            totals_bytes: service.state().totals().bytes(),
            totals_fullness,
            totals_are_failing: lacks_capacity,
            denials_are_failing: service.denial_spans().failure().is_some(),
        },
        request_ids: id_stats(service),
        redis: RedisStats {
            requests: RedisLimiter::all().flat_map(of_project).collect(),
            bytes: stored.bytes,
            bytes_max: service.memory().redis_bytes_max(),
        },
    }
}

fn notice_stats(NoticeCounts { delivered, failed, dropped }: NoticeCounts) -> NoticeStats {
    NoticeStats { delivered, failed, dropped }
}

fn id_stats(core: &Core) -> RequestIdStats {
    let ids = core.state().id_stats(core.now().time);
    RequestIdStats {
        count: ids.ids,
        bytes: ids.bytes,
        displaced: ids.displaced,
        lasted_seconds: ids.lasted.map_or(0, |lasted| lasted.as_secs_ceil()),
    }
}

/// Rules with the same name share one count, so each name is listed once.
pub(super) fn rule_stats(cells: &Cells, loaded: &LoadedPolicy) -> Vec<RuleStats> {
    let mut stats = Vec::new();
    let mut listed = HashSet::new();
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    for (handle, rule) in
        apis.flat_map(|handle| handle.rules().iter().map(move |rule| (handle, rule)))
    {
        let api = handle.api();
        let effect = rule.effect.name();
        let title = rule.title();
        if listed.insert((api, effect, title.clone())) {
            let checks = cells.sum(|worker| worker.rule(rule.number));
            let skipped = cells.sum(|worker| worker.rule_skips(rule.number));
            stats.push(RuleStats { api: api.to_owned(), effect, rule: title, checks, skipped });
        }
    }
    stats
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

fn local_stats(local: &LocalStats) -> LocalAnswerStats {
    LocalAnswerStats {
        allowed: local.allowed,
        denied: local.denied,
        charged: local.charged,
        uncharged: Uncharged::ALL.map(Uncharged::name).into_iter().zip(local.uncharged).collect(),
        open: local.open,
        unrefunded: local.unrefunded,
        counters: local.counters,
        dropped: local.dropped,
    }
}

fn snapshot_stats(service: &Service) -> SnapshotStats {
    let cells = &service.cells().snapshots;
    let load = |cell: &AtomicU64| cell.load(Ordering::Relaxed);
    let taken_at = Some(load(&cells.taken_at)).filter(|taken_at| *taken_at > 0);
    let age = taken_at.map(|at| service.now().utc - UtcTime::from_nanos(at));
    SnapshotStats {
        written: load(&cells.written),
        failed: load(&cells.failed),
        age_seconds: age.map(|age| age.get() as f64 / 1e9),
        duration_seconds: load(&cells.duration) as f64 / 1e9,
        bytes: load(&cells.bytes),
        before_images: load(&cells.before_images),
    }
}

fn api_stats(service: &Service, number: usize, name: &str) -> ApiStats {
    let checks = |outcome| service.cells().checks(number, outcome);
    let unmatched = checks(OutcomeLabel::Unmatched);
    ApiStats {
        api: name.to_owned(),
        allow: checks(OutcomeLabel::Allow) + unmatched,
        deny: checks(OutcomeLabel::Deny),
        unavailable: checks(OutcomeLabel::Unavailable),
        error: checks(OutcomeLabel::Error),
        unmatched,
        from_memory: service.cells().sum(|worker| worker.memory_answers(number)),
        reports: service.cells().sum(|worker| worker.reports(number)),
        alarms: ApiAlarm::ALL
            .map(|alarm| (alarm.name(), service.activity().has_api_alarm(alarm, number)))
            .into(),
    }
}

fn limit_stats(service: &Service, api: &str, limit: String, id: LimitId) -> LimitStats {
    let cells = service.cells();
    LimitStats {
        api: api.to_owned(),
        limit,
        allow: cells.sum(|worker| &worker.limit(id.0).allow)
            + cells.sum(|worker| &worker.limit(id.0).denied_elsewhere),
        deny: cells.sum(|worker| &worker.limit(id.0).deny),
        shadow_deny: cells.sum(|worker| &worker.limit(id.0).shadow_deny),
        units: cells.sum(|worker| &worker.limit(id.0).units),
        keys: service.state().table().keys_of(id),
        refused_keys: service.capacity().refused_keys(id),
        skipped: cells.sum(|worker| worker.limit_skips(id.0)),
    }
}

fn protocol_stats(service: &Service, protocol: Protocol) -> ProtocolStats {
    let cells = service.cells();
    let connections = service.connections(protocol);
    ProtocolStats {
        protocol: protocol.name(),
        requests: cells.sum_of(protocol, |worker| &worker.requests)
            + cells.sum_of(protocol, |worker| &worker.probes),
        errors: cells.sum_of(protocol, |worker| &worker.errors),
        wrong_tokens: cells.sum_of(protocol, |worker| &worker.wrong_tokens),
        failed_handshakes: connections.unserved.count(UnservedCause::TlsHandshake),
        unserved: UnservedCause::ALL
            .map(|cause| (cause.name(), connections.unserved.count(cause)))
            .into(),
        connections: connections.open(),
        connections_max: connections.max(),
        workers: connections.workers(),
        durations: cells.durations(protocol),
        duration_nanos: cells.sum_of(protocol, |worker| &worker.duration_sum),
    }
}

/// The file of each certificate, and the second at which it expires.
fn certificate_stats(vitals: &Vitals) -> Vec<(&'static str, u64)> {
    let certificates = vitals.certificates().into_iter();
    certificates.map(|(file, expires_at)| (file, expires_at.as_nanos() / SECOND)).collect()
}
