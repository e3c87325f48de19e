//! Watches this node once a second, and answers questions about it.

use std::collections::BTreeMap;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::SECOND;

use crate::observe::denial_spans::HistoryAnswer;
use crate::{OutcomeCounts, Service, lock};

use super::answers::AnswerSample;
use super::{
    Activity, Answer, ApiLiveness, Load, NodeDetails, NodeProfile, NodeReport, PeerRequest,
    Ranking, trouble,
};

// An answer to a node of an older release may have 16 KiB. These maxima keep it below.
const LOADS_MAX: usize = 700;
const SENTENCES_MAX: usize = 8;
const SENTENCE_BYTES_MAX: usize = 400;
const LIVENESS_BYTES_MAX: usize = 15 * 1024;

/// Reports on this node. Any part may be in trouble, so it reads the whole service.
#[derive(Clone, Copy)]
pub struct Monitor<'a> {
    pub(in crate::observe) service: &'a Service,
    pub(in crate::observe) activity: &'a Activity,
}

impl Monitor<'_> {
    /// Takes samples, and collects offenders. The node calls it once a second.
    pub fn observe(self) {
        let uptime = self.service.uptime();
        lock(&self.activity.traffic).observe(
            self.service.cells(),
            &self.service.redis,
            &self.service.policy.load().policy,
            uptime,
        );
        let sample = AnswerSample::take(self.service);
        lock(&self.activity.answers).push(sample);

        self.activity.offenders.collect(uptime.get() / SECOND);
        self.service.sampler().renew_samples();
    }

    /// Looks for APIs whose limits deny nothing, and returns the warnings that are due in the log.
    /// The node calls it once a second.
    pub fn look_for_api_alarms(self) -> Vec<String> {
        lock(&self.activity.api_alarms).update(self.service, self.service.uptime().get() / SECOND)
    }

    /// Looks for local answers. If a line is due in the log, returns the allows and the denials
    /// since the last one. The node calls it once a second.
    pub fn look_for_local_answers(self) -> Option<OutcomeCounts> {
        let stats = self.service.local_answers().stats();
        let now = self.service.uptime().get() / SECOND;
        lock(&self.activity.local_answers).update(&stats, now)
    }

    /// Answers a request of another node, or of this node's own console.
    pub fn answer(self, request: PeerRequest) -> Answer {
        let offenders = &self.activity.offenders;
        match request {
            PeerRequest::RedisNode => Answer::RedisNode(self.service.redis.own.get().cloned()),
            PeerRequest::MemoryUse => Answer::MemoryUse(lock(&self.activity.traffic).memory_use()),
            PeerRequest::Budget => Answer::Budget(self.service.memory().own_budget()),
            PeerRequest::Liveness => Answer::Liveness(self.short_liveness()),
            PeerRequest::Details => Answer::Details(self.details()),
            PeerRequest::Report => Answer::Report(self.report()),
            PeerRequest::Offenders(lookback, ranking, limit) => {
                Answer::Offenders(offenders.summary(lookback, ranking).top(limit.map(LimitId)))
            }
            PeerRequest::Denials(lookback, hash) => {
                Answer::Offenders(offenders.summary(lookback, Ranking::Denied).of_subject(hash))
            }
            PeerRequest::Subject(hash) => Answer::Offenders(offenders.find(hash)),
            PeerRequest::History(_) => {
                Answer::History(HistoryAnswer::Unavailable("it cannot answer at once".to_owned()))
            }
        }
    }

    fn report(self) -> NodeReport {
        let mut loads: BTreeMap<u16, Load> = BTreeMap::new();
        for (limit, rates) in lock(&self.activity.traffic).loads() {
            loads.entry(limit.0).or_default().rates = rates;
        }
        for (limit, percent) in self.activity.offenders.peaks() {
            let peak = &mut loads.entry(limit.0).or_default().peak_percent;
            *peak = percent.max(*peak);
        }
        let mut loads: Vec<_> = loads.into_iter().collect();
        loads.cold_sort_by_key(|(_, load)| load.urgency());

        let mut trouble = trouble::trouble(self.service);
        if trouble.len() > SENTENCES_MAX {
            let more = trouble.drain(SENTENCES_MAX - 1..).len();
            trouble.push((format!("{more} more problems do not fit here: read the log"), 0));
        }
        for (sentence, _) in &mut trouble {
            sentence.truncate(sentence.floor_char_boundary(SENTENCE_BYTES_MAX));
        }

        let history = lock(&self.activity.traffic).history.iter().copied().collect();
        let disk = self.service.peers().disk();
        if disk.is_some() {
            loads.truncate(LOADS_MAX);
        }
        NodeReport { history, loads, trouble, disk }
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
        NodeDetails { profile, answers: lock(&self.activity.answers).recent(), commit_p50_nanos }
    }

    fn short_liveness(self) -> Vec<ApiLiveness> {
        let mut all = self.service.sampler().liveness();
        let each_max = LIVENESS_BYTES_MAX / all.len().max(1);
        for api in &mut all {
            api.shorten(each_max);
        }
        all
    }

    /// The node's problems, except for a refused policy and missing attributes. Its status has
    /// fields of their own for those two.
    pub fn alarms(self) -> Vec<String> {
        let unserved = trouble::unserved(self.service).map(|(sentence, _)| sentence);
        trouble::conditions(self.service).into_iter().chain(unserved).collect()
    }

    /// The shareholders, in ascending order, and how many shareholders were ever written off.
    pub fn shareholders_and_write_offs(self) -> (Vec<u64>, u64) {
        let registry = self.service.state.registry();
        let mut nodes: Vec<u64> =
            registry.shareholders().iter().map(|shareholder| shareholder.node).collect();
        nodes.cold_sort();
        (nodes, registry.written_off())
    }
}
