//! Asks all nodes one question, and combines their answers.

use std::collections::BTreeMap;
use std::time::Duration;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_policy::{Policy, Subject};

use crate::observe::denial_spans::{DenialSpans, HistoryAnswer, StoreQuery};
use crate::{Core, RedisLimiter};

use super::monitor::Monitor;
use super::{
    Answer, ApiLiveness, Lookback, MemoryReport, MemoryUse, NodeDetails, NodeReport, Offender,
    PeerRequest, Ranking, TopList,
};

/// How long a query waits for the store of denials of a node.
pub const HISTORY_TIME_MAX: Duration = Duration::from_secs(4);

/// The combined answers of all nodes.
pub struct Survey<T> {
    /// What the nodes that answered have found.
    pub found: T,
    /// The nodes that have not answered. Their checks are missing.
    pub silent: Vec<u64>,
}

/// The questions that operators can put to all nodes at once.
#[derive(Clone, Copy)]
pub struct Surveys<'a> {
    pub(in crate::observe) core: &'a Core,
    pub(in crate::observe) monitor: Monitor<'a>,
    pub(in crate::observe) denial_spans: &'a DenialSpans,
}

impl Surveys<'_> {
    /// What the store of denials of each node says, by its number. `None`: it has not answered.
    pub async fn histories(self, query: StoreQuery) -> BTreeMap<u64, Option<HistoryAnswer>> {
        let own = self.denial_spans.ask(query.clone());
        let own = tokio::time::timeout(HISTORY_TIME_MAX, own);
        let (own, others) =
            tokio::join!(own, self.core.peers().ask_others(PeerRequest::History(query.into())));

        let others = others.unwrap_or_default().into_iter().map(|(node, answer)| match answer {
            Some(Answer::History(answer)) => (node, Some(answer)),
            _ => (node, None),
        });
        others.chain([(self.core.peers().node(), own.ok())]).collect()
    }

    /// The answers of all nodes, by their numbers. A node that runs alone has number 0.
    async fn ask_all(self, request: PeerRequest) -> Survey<BTreeMap<u64, Answer>> {
        let own = self.core.peers().node();
        let mut survey = Survey {
            found: BTreeMap::from([(own, self.monitor.answer(request.clone()))]),
            silent: Vec::new(),
        };
        for (node, answer) in self.core.peers().ask_others(request).await.unwrap_or_default() {
            match answer {
                Some(answer) => _ = survey.found.insert(node, answer),
                None => survey.silent.push(node),
            }
        }
        survey
    }

    /// How each node is doing, by its number.
    pub async fn reports(self) -> Survey<BTreeMap<u64, NodeReport>> {
        let Survey { found, silent } = self.ask_all(PeerRequest::Report).await;
        let reports = found.into_iter().filter_map(|(node, answer)| match answer {
            Answer::Report(report) => Some((node, report)),
            _ => None,
        });
        Survey { found: reports.collect(), silent }
    }

    /// The details of each node, by its number. A node of an older release does not answer.
    pub async fn details(self) -> BTreeMap<u64, NodeDetails> {
        let answers = self.ask_all(PeerRequest::Details).await.found;
        let details = answers.into_iter().filter_map(|(node, answer)| match answer {
            Answer::Details(details) => Some((node, details)),
            _ => None,
        });
        details.collect()
    }

    /// For each API, what all nodes agree on that have had its checks. A node of an older release
    /// does not answer.
    pub async fn liveness(self) -> Survey<Vec<ApiLiveness>> {
        let Survey { found, silent } = self.ask_all(PeerRequest::Liveness).await;
        let mut apis: Vec<ApiLiveness> = Vec::new();
        for answer in found.into_values() {
            let Answer::Liveness(seen) = answer else { continue };
            for api in seen {
                match apis.iter_mut().find(|known| known.api == api.api) {
                    Some(known) => known.intersect(&api),
                    None => apis.push(api),
                }
            }
        }
        Survey { found: apis, silent }
    }

    /// What all nodes together have lately answered from memory. `None` if `policy` lets no node do
    /// that. A node of an older release does not answer, and is left out.
    pub async fn memory_report(self, policy: &Policy) -> Option<MemoryReport> {
        if !self.core.is_in_cluster() || policy.shares().is_empty() {
            return None;
        }

        let (holders, write_offs) = self.monitor.shareholders_and_write_offs();
        let answers = self.ask_all(PeerRequest::MemoryUse).await.found.into_values();
        let percent = MemoryUse::percent(answers.filter_map(|answer| match answer {
            Answer::MemoryUse(counts) => Some(counts),
            _ => None,
        }));
        Some(MemoryReport { percent, holders, write_offs })
    }

    /// The worst offenders of one limit, or of all limits, at all nodes together.
    pub async fn offenders(
        self,
        lookback: Lookback,
        ranking: Ranking,
        limit: Option<LimitId>,
    ) -> Survey<Vec<Offender>> {
        self.merged(PeerRequest::Offenders(lookback, ranking, limit.map(|limit| limit.0)), ranking)
            .await
    }

    /// The subject with this hash, once for each limit that lists it at any node.
    pub async fn find_subject(self, hash: u64) -> Survey<Vec<Subject>> {
        let Survey { found, silent } =
            self.merged(PeerRequest::Subject(hash), Ranking::Nearest).await;
        Survey { found: found.iter().map(|offender| offender.subject).collect(), silent }
    }

    /// How often each limit has denied the subject with this hash, as far as it is listed.
    pub async fn denials_of(self, lookback: Lookback, hash: u64) -> Vec<Offender> {
        self.merged(PeerRequest::Denials(lookback, hash), Ranking::Denied).await.found
    }

    /// Asks all nodes for a list of offenders, and merges their lists.
    async fn merged(self, request: PeerRequest, ranking: Ranking) -> Survey<Vec<Offender>> {
        let Survey { found, silent } = self.ask_all(request).await;
        let lists = found.into_values().filter_map(|answer| match answer {
            Answer::Offenders(list) => Some(list),
            _ => None,
        });
        let mut found = TopList::merge(ranking, &lists.collect::<Vec<_>>()).offenders;

        // A new policy may have removed a limit, or given it other keys.
        let loaded = self.core.policy.load();
        let limits: BTreeMap<_, _> =
            loaded.policy.api_limits().map(|(_, limit)| (limit.id, limit)).collect();
        found.retain(|Offender { key, subject, .. }| {
            RedisLimiter::of_limit(subject.limit()).is_some()
                || limits
                    .get(&subject.limit())
                    .is_some_and(|limit| subject.key(limit).short() == *key)
        });
        Survey { found, silent }
    }
}
