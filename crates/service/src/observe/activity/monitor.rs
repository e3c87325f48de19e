//! Updates this node's activity statistics, and answers queries about them.

use std::collections::BTreeMap;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::SECOND;

use crate::observe::denial_spans::HistoryResponse;
use crate::{OutcomeCounts, Service, lock};

use super::decisions::DecisionSample;
use super::{
    Activity, ApiCoverage, LimitTraffic, NodeDetails, NodeProfile, NodeReport, PeerRequest,
    PeerResponse, PolicyTraffic, Ranking, problems,
};

// These maximums keep a response below 16 KiB.
const REPORTED_LIMITS_MAX: usize = 700;
const MESSAGES_MAX: usize = 8;
const MESSAGE_BYTES_MAX: usize = 400;
const COVERAGE_BYTES_MAX: usize = 15 * 1024;

/// A view that samples and reports this node's activity. It borrows the whole service, because any
/// component can have a problem.
#[derive(Clone, Copy)]
pub struct Monitor<'a> {
    pub(in crate::observe) service: &'a Service,
    pub(in crate::observe) activity: &'a Activity,
}

impl Monitor<'_> {
    /// Samples the metrics and collects the workers' tallies. Call it once per second.
    pub fn observe(self) {
        let uptime = self.service.uptime();
        lock(&self.activity.traffic).observe(
            self.service.cells(),
            &self.service.redis,
            &self.service.policy.load().policy,
            uptime,
        );
        lock(&self.activity.policy_traffic)
            .observe(self.service.cells(), &self.service.loaded().policy);
        self.activity.policy_outcomes(&self.service.loaded()).observe(self.service.cells());
        let sample = DecisionSample::capture(self.service);
        lock(&self.activity.decisions).push(sample);
        let stage_totals = self.service.peers().stage_totals();
        lock(&self.activity.stages).push(stage_totals);

        self.activity.offenders.collect(uptime.get() / SECOND);
        self.service.sampler().refill_budgets();
    }

    /// Re-evaluates the API alarms, and returns the messages that are due to be logged. Call it
    /// once per second.
    pub fn check_api_alarms(self) -> Vec<String> {
        lock(&self.activity.api_alarms).update(self.service, self.service.uptime().get() / SECOND)
    }

    /// Returns the local fallback decisions since the last log line, if a new line is due. Call it
    /// once per second.
    pub fn check_local_fallback(self) -> Option<OutcomeCounts> {
        let stats = self.service.local_fallback().stats();
        let now = self.service.uptime().get() / SECOND;
        lock(&self.activity.local_fallback).update(&stats, now)
    }

    /// Answers a query from memory. History queries need the disk, and must go to
    /// `DenialSpans::query` instead.
    pub fn handle_request(self, request: PeerRequest) -> PeerResponse {
        let offenders = &self.activity.offenders;
        match request {
            PeerRequest::RedisNode => {
                PeerResponse::RedisNode(self.service.redis.local_node.get().cloned())
            }
            PeerRequest::RedisClients(digest) => PeerResponse::RedisClients(
                lock(&self.service.redis.discovery_clients).records_unless(digest),
            ),
            PeerRequest::MemoryUse => {
                PeerResponse::MemoryUse(lock(&self.activity.traffic).share_usage())
            }
            PeerRequest::Budget => PeerResponse::Budget(self.service.memory().local_budget()),
            PeerRequest::PolicyCoverage => PeerResponse::PolicyCoverage(self.truncated_coverage()),
            PeerRequest::PolicyTraffic => PeerResponse::PolicyTraffic(self.policy_traffic()),
            PeerRequest::PolicyOutcomes { api, cursor } => PeerResponse::PolicyOutcomes(Box::new(
                self.activity.policy_outcomes(&self.service.loaded()).page(
                    self.service.cells(),
                    &api,
                    &cursor,
                ),
            )),
            PeerRequest::Details => PeerResponse::Details(self.details()),
            PeerRequest::Stages => PeerResponse::Stages(lock(&self.activity.stages).latencies()),
            PeerRequest::Report => PeerResponse::Report(self.report()),
            PeerRequest::Offenders(lookback, ranking, limit) => PeerResponse::Offenders(
                offenders.summary(lookback, ranking).top(limit.map(LimitId)),
            ),
            PeerRequest::Denials(lookback, hash) => PeerResponse::Offenders(
                offenders.summary(lookback, Ranking::Denied).for_subject(hash),
            ),
            PeerRequest::Subject(hash) => PeerResponse::Offenders(offenders.find(hash)),
            PeerRequest::History(_) => PeerResponse::History(HistoryResponse::Unavailable(
                "the node cannot respond immediately".to_owned(),
            )),
        }
    }

    fn report(self) -> NodeReport {
        let mut limit_traffics: BTreeMap<u16, LimitTraffic> = BTreeMap::new();
        for (limit, rates) in lock(&self.activity.traffic).rates_by_limit() {
            limit_traffics.entry(limit.0).or_default().rates = rates;
        }
        for (limit, percent) in self.activity.offenders.peaks() {
            let peak = &mut limit_traffics.entry(limit.0).or_default().peak_percent;
            *peak = percent.max(*peak);
        }
        let mut limit_traffics: Vec<_> = limit_traffics.into_iter().collect();
        limit_traffics.cold_sort_by_key(|(_, limit_traffic)| limit_traffic.sort_priority());

        let mut problems = problems::current_problems(self.service);
        if problems.len() > MESSAGES_MAX {
            let more = problems.drain(MESSAGES_MAX - 1..).len();
            problems.push((format!("{more} more problems are not shown: see the log"), 0));
        }
        for (message, _) in &mut problems {
            message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        }

        let history = lock(&self.activity.traffic).history.iter().copied().collect();
        let disk = self.service.peers().disk();
        if disk.is_some() {
            limit_traffics.truncate(REPORTED_LIMITS_MAX);
        }
        NodeReport { history, loads: limit_traffics, trouble: problems, disk }
    }

    fn details(self) -> NodeDetails {
        let memory = self.service.memory().stats();
        let table = self.service.state.table().usage();
        let profile = NodeProfile {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            state_bytes: memory.used,
            state_bytes_max: memory.max,
            keys: table.keys,
            keys_max: table.keys_max,
        };

        let commit_p50_nanos = self.service.peers().commit_p50_nanos();
        NodeDetails { profile, answers: lock(&self.activity.decisions).recent(), commit_p50_nanos }
    }

    pub(super) fn policy_traffic(self) -> PolicyTraffic {
        let policy = &self.service.loaded_arc().policy;
        let report = lock(&self.activity.policy_traffic).report(self.service.cells(), policy);
        PolicyTraffic { attributes: self.service.sampler().recent_attributes(), ..report }
    }

    fn truncated_coverage(self) -> Vec<ApiCoverage> {
        let mut all = self.service.sampler().coverage();
        let each_max = COVERAGE_BYTES_MAX / all.len().max(1);
        for api in &mut all {
            api.truncate(each_max);
        }
        all
    }

    /// Returns this node's problems, except for a rejected policy and missing attributes, which
    /// have their own fields in the status.
    pub fn alarms(self) -> Vec<String> {
        let unserved = problems::unserved(self.service).map(|(message, _)| message);
        problems::conditions(self.service).into_iter().chain(unserved).collect()
    }

    /// Returns the sorted ids of the nodes that hold quota shares, and how many holders were ever
    /// written off.
    pub fn share_holders_and_write_offs(self) -> (Vec<u64>, u64) {
        let registry = self.service.state.share_registry();
        let mut nodes: Vec<u64> =
            registry.holders().iter().map(|share_holder| share_holder.node).collect();
        nodes.cold_sort();
        (nodes, registry.written_off())
    }
}
