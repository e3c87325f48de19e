//! `POST /v1/top`, which merges the recent activity of all nodes into one report for the console
//! and `tollkeeper top`.

use std::collections::{BTreeMap, BTreeSet};

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{Handle, Limit, Mode, Permissions, Policy, Subject};
use tollkeeper_service::observe::activity::{
    ClusterQuery, ClusterResult, HISTORY_SECONDS, LimitTraffic, Lookback, NodeDetails, NodeReport,
    Offender, Ranking, Rates,
};
use tollkeeper_service::{Core, MemberStatus, RedisLimiter};

use super::bodies::{
    DecisionReport, LimitLoad, NodeRow, OffenderRow, StageReport, TopQuery, TopReport,
};
use super::humanize::{bytes, rate, thousands};
use super::input::{deserialize, invalid_request};
use super::problems::current_problems;
use super::{AdminPort, redis};

const LIMITS_MAX: usize = 100;

const OFFENDERS_MAX: usize = 20;

pub(super) async fn top(port: &AdminPort, request: HttpRequest) -> HttpResult {
    Ok(respond_json(&TopReport::new(port, &request, &deserialize(&request)?).await?))
}

/// Removes the subject's attribute values unless the caller is an admin.
pub(super) fn redact_subject(subject: Subject, request: &HttpRequest) -> Subject {
    if request.access.has_permission(Permissions::ADMIN) { subject } else { subject.redacted() }
}

pub(super) fn qualified_limit_name(api: &Handle, limit: &Limit) -> String {
    format!("{}.{}", api.api(), limit.qualified_name())
}

impl TopReport {
    /// Names the nodes whose checks `busiest` omits, if any. A node samples keys if and only if it
    /// reports stages.
    pub fn busiest_caveat(&self) -> Option<String> {
        self.stages.as_ref()?.caveat()
    }

    pub(super) async fn new(
        port: &AdminPort,
        request: &HttpRequest,
        query: &TopQuery,
    ) -> Result<Self, HttpError> {
        let service = &port.service;
        let loaded = port.service.loaded_arc();
        let top_selection = TopSelection::new(port, request, &loaded.policy, query);
        let only = query.limit_ids(&top_selection.limits, &top_selection.projects)?;

        let offenders =
            |ranking| query_offenders(service.cluster_query(), query.span, ranking, &only);
        let (details, memory, reports, denied, nearest, busiest, stages) = tokio::join!(
            service.cluster_query().details(),
            service.cluster_query().share_report(&loaded.policy),
            service.cluster_query().reports(),
            offenders(Ranking::Denied),
            offenders(Ranking::Nearest),
            offenders(Ranking::Busiest),
            service.cluster_query().stages()
        );

        let unresponsive =
            [reports.unresponsive, denied.unresponsive, nearest.unresponsive].concat();
        let reports = ClusterResult { value: reports.value, unresponsive };

        let mut nearest = nearest.value;
        nearest.retain(|near| denied.value.iter().all(|offender| offender.key != near.key));
        let denied = top_selection.offender_rows(&denied.value, |offender| offender.score);
        let nearest = top_selection.offender_rows(&nearest, |offender| offender.percent().into());
        let busiest = top_selection.busiest_rows(busiest.value);

        let ClusterTraffic { rates, history, loads: limit_traffics } = aggregate(&reports.value);
        let mut listed = top_selection.project_rows(&limit_traffics);
        if query.limit.is_empty() {
            listed.retain(|row| row.keys > 0 || row.load != LimitTraffic::default());
        }
        let limits_total = listed.len() + top_selection.limits.len();
        listed.extend(top_selection.into_limit_rows(&limit_traffics));
        listed.cold_sort_by_key(|row| row.load.sort_priority());
        listed.truncate(LIMITS_MAX);

        let nodes = node_rows(port, &reports.value, &details).await;
        let standalone = details.values().next().filter(|_| !service.is_in_cluster());
        Ok(Self {
            trouble: current_problems(port, &reports, rates),
            rates,
            history,
            limits: listed,
            limits_total,
            denied,
            nearest,
            busiest,
            stages: service.is_in_cluster().then(|| StageReport::new(&stages, &nodes)),
            answers: DecisionReport::new(&details, &nodes),
            alone: standalone.map(|local| local.profile.clone()),
            nodes,
            memory,
        })
    }
}

/// The limits and Redis projects that match the query and that the caller may see.
struct TopSelection<'a> {
    port: &'a AdminPort,
    request: &'a HttpRequest,
    limits: Vec<(&'a Handle, &'a Limit)>,
    projects: Vec<RedisLimiter>,
}

impl<'a> TopSelection<'a> {
    fn new(
        port: &'a AdminPort,
        request: &'a HttpRequest,
        policy: &'a Policy,
        query: &TopQuery,
    ) -> Self {
        let limits = policy.api_limits().filter(|(api, limit)| {
            request.access.allows_api(api) && query.matches(&qualified_limit_name(api, limit))
        });
        let projects = RedisLimiter::all().filter(|project| {
            redis::is_visible(port, request) && query.matches(&redis::project_limit_name(*project))
        });
        Self { port, request, limits: limits.collect(), projects: projects.collect() }
    }

    fn offender_rows(
        &self,
        offenders: &[Offender],
        score: fn(&Offender) -> u64,
    ) -> Vec<OffenderRow> {
        offenders
            .iter()
            .filter(|offender| offender.is_significant())
            .filter_map(|offender| self.offender_row(offender, score(offender)))
            .take(OFFENDERS_MAX)
            .collect()
    }

    /// Lists each key once per API, although several limits may count it.
    fn busiest_rows(&self, mut offenders: Vec<Offender>) -> Vec<OffenderRow> {
        let checks = |offender: &Offender| offender.score.saturating_sub(offender.error);
        offenders.retain(Offender::is_significant);
        offenders.cold_sort_by_key(|offender| {
            (core::cmp::Reverse(checks(offender)), offender.subject.limit())
        });

        let mut listed = BTreeSet::new();
        offenders
            .iter()
            .filter_map(|offender| self.offender_row(offender, checks(offender)))
            .filter(|row| listed.insert((row.api.clone(), row.hash.clone())))
            .map(|row| OffenderRow { error: 0, ..row })
            .take(OFFENDERS_MAX)
            .collect()
    }

    fn offender_row(&self, offender: &Offender, score: u64) -> Option<OffenderRow> {
        let Self { port, request, limits, projects } = self;
        let subject = redact_subject(offender.subject, request);
        if let Some(project) = projects.iter().find(|project| project.limit() == subject.limit()) {
            return Some(redis::offender_row(*project, &subject, score, offender.error));
        }
        let (api, limit) = limits.iter().find(|(_, limit)| limit.id == offender.subject.limit())?;
        Some(OffenderRow::new(api, limit, &subject, score, offender.error, &port.service))
    }

    fn project_rows(&self, limit_traffics: &BTreeMap<LimitId, LimitTraffic>) -> Vec<LimitLoad> {
        let rows = self.projects.iter().map(|project| {
            let limit_traffic = limit_traffics.get(&project.limit()).copied().unwrap_or_default();
            redis::limit_row(self.port, *project, limit_traffic)
        });
        rows.collect()
    }

    /// Returns rows for the first `LIMITS_MAX` limits in order of priority.
    fn into_limit_rows(
        mut self,
        limit_traffics: &BTreeMap<LimitId, LimitTraffic>,
    ) -> Vec<LimitLoad> {
        let load_of = |limit: &Limit| limit_traffics.get(&limit.id).copied().unwrap_or_default();
        self.limits.sort_by_cached_key(|(_, limit)| load_of(limit).sort_priority());

        let rows = self.limits.iter().take(LIMITS_MAX).map(|&(api, limit)| LimitLoad {
            name: qualified_limit_name(api, limit),
            quota: format!("{} {}", limit.kind().name(), limit.quota_range()),
            mode: limit.mode.name().to_owned(),
            keys: self.port.service.state().table().keys_of(limit.id),
            load: load_of(limit),
        });
        rows.collect()
    }
}

impl TopQuery {
    /// Returns the limits to rank offenders for. A single `None` ranks across all limits.
    fn limit_ids(
        &self,
        limits: &[(&Handle, &Limit)],
        projects: &[RedisLimiter],
    ) -> Result<Vec<Option<LimitId>>, HttpError> {
        Ok(match (&*self.limit, limits) {
            ("", _) => vec![None],
            (_, [_, ..]) => limits.iter().map(|(_, limit)| Some(limit.id)).collect(),
            _ if let [project] = projects[..] => vec![Some(project.limit())],
            (name, _) => {
                let name = excerpt(name);
                return Err(invalid_request(format!(
                    "there is no limit `{name}`: use API.LIMIT or API.LIMIT.WINDOW"
                )));
            }
        })
    }

    fn matches(&self, name: &str) -> bool {
        // A limit's name without a window selects all of its windows.
        let is_window = |rest: &str| rest.starts_with('.') && self.limit.contains('.');
        let matches_limit =
            name.strip_prefix(&self.limit).is_some_and(|rest| rest.is_empty() || is_window(rest));
        name.contains(self.filter.trim()) && (self.limit.is_empty() || matches_limit)
    }
}

async fn query_offenders(
    cluster_query: ClusterQuery<'_>,
    span: Lookback,
    ranking: Ranking,
    limits: &[Option<LimitId>],
) -> ClusterResult<Vec<Offender>> {
    let mut all = ClusterResult { value: Vec::new(), unresponsive: Vec::new() };
    for limit in limits {
        let ClusterResult { value, unresponsive } =
            cluster_query.offenders(span, ranking, *limit).await;
        all.value.extend(value);
        all.unresponsive.extend(unresponsive);
    }
    if limits.len() > 1 {
        all.value.cold_sort_by_key(|offender| core::cmp::Reverse(offender.score));
    }
    all
}

struct ClusterTraffic {
    rates: Rates,
    history: Vec<Rates>,
    loads: BTreeMap<LimitId, LimitTraffic>,
}

fn aggregate(reports: &BTreeMap<u64, NodeReport>) -> ClusterTraffic {
    let mut rates = Rates::default();
    let mut history = vec![Rates::default(); HISTORY_SECONDS];
    let mut limit_traffics: BTreeMap<LimitId, LimitTraffic> = BTreeMap::new();
    for report in reports.values() {
        rates = rates + Rates::recent(&report.history);
        // Align the histories at their newest sample, because nodes started at different times.
        for (sum, rates) in history.iter_mut().rev().zip(report.history.iter().rev()) {
            *sum = *sum + *rates;
        }
        for (limit, limit_traffic) in &report.loads {
            let sum = limit_traffics.entry(LimitId(*limit)).or_default();
            sum.rates = sum.rates + limit_traffic.rates;
            sum.peak_percent = sum.peak_percent.max(limit_traffic.peak_percent);
        }
    }

    let known = reports.values().map(|report| report.history.len()).max().unwrap_or_default();
    ClusterTraffic {
        rates,
        history: history.split_off(HISTORY_SECONDS.saturating_sub(known)),
        loads: limit_traffics,
    }
}

/// Returns one row per cluster member, or none on a standalone node.
async fn node_rows(
    port: &AdminPort,
    reports: &BTreeMap<u64, NodeReport>,
    details: &BTreeMap<u64, NodeDetails>,
) -> Vec<NodeRow> {
    let Ok(status) = port.service.peers().status().await else { return Vec::new() };

    let mut rows = Vec::new();
    for MemberStatus { node, peer, role, reachable, lag, clock_offset_ms, keys, .. } in status.nodes
    {
        let report = reports.get(&node);
        let state = match &*role {
            _ if !reachable && report.is_none() => "unreachable",
            _ if status.leader == Some(node) => "leader",
            "voter" => "follower",
            learner => learner,
        };
        let checks = report.map(|report| Rates::recent(&report.history).total());
        let disk = report.and_then(|report| report.disk);
        let profile = details.get(&node).map(|details| details.profile.clone());
        rows.push(NodeRow {
            node,
            peer,
            state: state.to_owned(),
            checks,
            lag,
            clock_offset_ms,
            disk,
            keys,
            is_older: false,
            profile,
        });
    }
    rows
}

impl LimitLoad {
    /// Formats how much of its quota the fullest key of the last minute had left.
    pub fn headroom_text(&self) -> String {
        match self.load.peak_percent {
            _ if self.load.rates.denied > 0.0 => "none".to_owned(),
            100.. => "none".to_owned(),
            0 if self.load.rates.allowed == 0.0 => "idle".to_owned(),
            0 if self.quota == redis::QUOTA_PLACEHOLDER => "unknown".to_owned(),
            // Peaks below half of the quota are not tracked.
            0 => "over 50%".to_owned(),
            peak => format!("{}%", 100 - peak),
        }
    }
}

impl OffenderRow {
    pub(super) fn new(
        api: &Handle,
        limit: &Limit,
        subject: &Subject,
        score: u64,
        error: u64,
        core: &Core,
    ) -> Self {
        let loaded = core.loaded();
        let shadow =
            limit.mode_of_key(subject.key(limit), &loaded.context(core.now())) == Mode::Shadow;

        let known = subject.attributes(limit).map(|(name, value)| format!("{name}={value}"));
        let name = match limit.keys.names() {
            [] => "all callers together".to_owned(),
            _ => known.collect::<Vec<_>>().join(" "),
        };
        let api = api.api().to_owned();
        let limit = limit.qualified_name();
        Self { api, limit, name, hash: subject.hash_text(), score, error, shadow }
    }

    pub fn limit_title(&self) -> String {
        format!("{}.{}{}", self.api, self.limit, if self.shadow { " (shadow)" } else { "" })
    }

    pub fn title(&self) -> &str {
        if self.name.is_empty() { &self.hash } else { &self.name }
    }

    /// Formats the number of denials, as a range if it is approximate.
    pub fn denials_text(&self) -> String {
        match self.error {
            0 => thousands(self.score),
            error => {
                format!("{}–{}", thousands(self.score.saturating_sub(error)), thousands(self.score))
            }
        }
    }
}

impl NodeRow {
    pub const STAT_NAMES: [&str; 8] =
        ["Version", "Full", "Counters", "Checks/s", "Entries behind", "Clock", "Log", "Disk free"];

    /// Formats the columns in [`Self::STAT_NAMES`].
    pub fn stats(&self) -> [String; 8] {
        let profile = self.profile.as_ref();
        let stats = [
            profile.map(|profile| profile.version.clone()),
            profile.map(|profile| format!("{}%", profile.percent_full())),
            self.keys.map(thousands),
            self.checks.map(rate),
            self.lag.map(thousands),
            self.clock_offset_ms.map(|ms| format!("{:+} ms", ms as i64)),
            self.disk.map(|disk| bytes(disk.log_bytes)),
            self.disk.and_then(|disk| disk.free_bytes).map(bytes),
        ];
        stats.map(|stat| stat.unwrap_or_else(|| "–".to_owned()))
    }
}
