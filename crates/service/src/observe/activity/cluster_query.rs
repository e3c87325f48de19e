//! Queries all nodes for their activity, and merges the responses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_policy::{Policy, Subject};

use crate::observe::denial_spans::{DenialSpans, HistoryResponse, StoreQuery};
use crate::{Core, RedisLimiter};

use super::monitor::Monitor;
use super::{
    ApiCoverage, Lookback, NodeDetails, NodeReport, Offender, PeerRequest, PeerResponse,
    PolicyOutcomes, PolicyTraffic, Ranking, ShareReport, ShareUsage, StageLatency, TopList,
};

/// How long to wait for a node's denial history store.
pub const HISTORY_TIMEOUT: Duration = Duration::from_secs(4);

/// Enough pages for an API with the most limits, under both an old and a new policy.
const OUTCOME_PAGES_MAX: usize = 32;

/// The outcomes of requests before and after a policy change.
#[derive(Default)]
pub struct OutcomeComparison {
    /// `None` if no node remembers them.
    pub before: Option<PolicyOutcomes>,
    pub after: PolicyOutcomes,
}

/// A result that is merged from the nodes that responded.
pub struct ClusterResult<T> {
    pub value: T,
    /// The Raft node ids of the nodes that are missing from `value`.
    pub unresponsive: Vec<u64>,
}

/// A view of the service that queries all nodes, including this one.
#[derive(Clone, Copy)]
pub struct ClusterQuery<'a> {
    pub(in crate::observe) core: &'a Core,
    pub(in crate::observe) monitor: Monitor<'a>,
    pub(in crate::observe) denial_spans: &'a DenialSpans,
}

impl ClusterQuery<'_> {
    /// Runs `query` on each node's denial history. A node that did not respond maps to `None`.
    pub async fn histories(self, query: StoreQuery) -> BTreeMap<u64, Option<HistoryResponse>> {
        let local_history = self.denial_spans.query(query.clone());
        let local_history = tokio::time::timeout(HISTORY_TIMEOUT, local_history);
        let (local_history, others) = tokio::join!(
            local_history,
            self.core.peers().query_peers(PeerRequest::History(query.into()))
        );

        let others =
            others.unwrap_or_default().into_iter().map(
                |(node, peer_response)| match peer_response {
                    Some(PeerResponse::History(peer_response)) => (node, Some(peer_response)),
                    _ => (node, None),
                },
            );
        others.chain([(self.core.peers().node(), local_history.ok())]).collect()
    }

    /// Returns each node's response by Raft node id, which is 0 for a standalone node.
    async fn query_all(self, request: PeerRequest) -> ClusterResult<BTreeMap<u64, PeerResponse>> {
        let local_node = self.core.peers().node();
        let mut cluster_result = ClusterResult {
            value: BTreeMap::from([(local_node, self.monitor.handle_request(request.clone()))]),
            unresponsive: Vec::new(),
        };
        for (node, peer_response) in
            self.core.peers().query_peers(request).await.unwrap_or_default()
        {
            match peer_response {
                Some(peer_response) => _ = cluster_result.value.insert(node, peer_response),
                None => cluster_result.unresponsive.push(node),
            }
        }
        cluster_result
    }

    pub async fn reports(self) -> ClusterResult<BTreeMap<u64, NodeReport>> {
        let ClusterResult { value, unresponsive } = self.query_all(PeerRequest::Report).await;
        let reports = value.into_iter().filter_map(|(node, peer_response)| match peer_response {
            PeerResponse::Report(report) => Some((node, report)),
            _ => None,
        });
        ClusterResult { value: reports.collect(), unresponsive }
    }

    /// Returns each node's details.
    pub async fn details(self) -> BTreeMap<u64, NodeDetails> {
        let peer_responses = self.query_all(PeerRequest::Details).await.value;
        let details =
            peer_responses.into_iter().filter_map(|(node, peer_response)| match peer_response {
                PeerResponse::Details(details) => Some((node, details)),
                _ => None,
            });
        details.collect()
    }

    /// Returns the stages of each node.
    pub async fn stages(self) -> BTreeMap<u64, Vec<StageLatency>> {
        let peer_responses = self.query_all(PeerRequest::Stages).await.value;
        let stages =
            peer_responses.into_iter().filter_map(|(node, peer_response)| match peer_response {
                PeerResponse::Stages(stages) => Some((node, stages)),
                _ => None,
            });
        stages.collect()
    }

    /// Returns, for each API, the findings shared by all nodes that have had checks for it.
    pub async fn coverage(self) -> ClusterResult<Vec<ApiCoverage>> {
        let ClusterResult { value, unresponsive } =
            self.query_all(PeerRequest::PolicyCoverage).await;
        let mut apis: Vec<ApiCoverage> = Vec::new();
        for peer_response in value.into_values() {
            let PeerResponse::PolicyCoverage(seen) = peer_response else { continue };
            for api in seen {
                match apis.iter_mut().find(|known| known.api == api.api) {
                    Some(known) => known.intersect(&api),
                    None => apis.push(api),
                }
            }
        }
        ClusterResult { value: apis, unresponsive }
    }

    /// Returns each node's traffic under its policy.
    pub async fn policy_traffic(self) -> ClusterResult<BTreeMap<u64, PolicyTraffic>> {
        let ClusterResult { value, unresponsive } =
            self.query_all(PeerRequest::PolicyTraffic).await;
        let reports = value.into_iter().filter_map(|(node, peer_response)| match peer_response {
            PeerResponse::PolicyTraffic(traffic) => Some((node, traffic)),
            _ => None,
        });
        ClusterResult { value: reports.collect(), unresponsive }
    }

    /// Returns the outcomes of `api` under the policy with `version`, and under the policy with the
    /// version `previous`. A node with another active policy counts as unresponsive.
    pub async fn policy_outcomes(
        self,
        api: &str,
        version: u64,
        previous: Option<u64>,
    ) -> ClusterResult<OutcomeComparison> {
        let mut value = OutcomeComparison::default();
        let mut unresponsive = Vec::new();
        let mut cursor = String::new();
        for _ in 0..OUTCOME_PAGES_MAX {
            let request = PeerRequest::PolicyOutcomes { api: api.to_owned(), cursor };
            let responses = self.query_all(request).await;
            unresponsive.extend(responses.unresponsive);
            let mut pages = Vec::new();
            for (node, peer_response) in responses.value {
                match peer_response {
                    PeerResponse::PolicyOutcomes(page) if page.version == version => {
                        pages.push(*page);
                    }
                    _ => unresponsive.push(node),
                }
            }

            // Each node has had checks for other limits, so the pages end at different names.
            let last_limit = pages.iter().filter_map(|page| page.last_limit.clone()).min();
            for page in pages {
                value.after.merge_page(page.after, last_limit.as_ref());
                if let Some((_, before)) = page.before.filter(|(old, _)| Some(*old) == previous) {
                    value.before.get_or_insert_default().merge_page(before, last_limit.as_ref());
                }
            }
            let Some(last_limit) = last_limit else { break };
            cursor = last_limit;
        }
        let unresponsive = BTreeSet::from_iter(unresponsive).into_iter().collect();
        ClusterResult { value, unresponsive }
    }

    /// Returns the cluster's recent use of quota shares. `None` on a standalone node, or if no
    /// limit uses shares.
    pub async fn share_report(self, policy: &Policy) -> Option<ShareReport> {
        if !self.core.is_in_cluster() || policy.shares().is_empty() {
            return None;
        }

        let (holders, write_offs) = self.monitor.share_holders_and_write_offs();
        let peer_responses = self.query_all(PeerRequest::MemoryUse).await.value.into_values();
        let percent =
            ShareUsage::percent(peer_responses.filter_map(|peer_response| match peer_response {
                PeerResponse::MemoryUse(counts) => Some(counts),
                _ => None,
            }));
        Some(ShareReport { percent, holders, write_offs })
    }

    /// Returns the cluster's top offenders, of one limit or of all.
    pub async fn offenders(
        self,
        lookback: Lookback,
        ranking: Ranking,
        limit: Option<LimitId>,
    ) -> ClusterResult<Vec<Offender>> {
        self.merged_offenders(
            PeerRequest::Offenders(lookback, ranking, limit.map(|limit| limit.0)),
            ranking,
        )
        .await
    }

    /// Returns the subject with this hash, once for each limit that lists it as an offender on any
    /// node.
    pub async fn find_subject(self, hash: u64) -> ClusterResult<Vec<Subject>> {
        let ClusterResult { value, unresponsive } =
            self.merged_offenders(PeerRequest::Subject(hash), Ranking::Nearest).await;
        ClusterResult {
            value: value.iter().map(|offender| offender.subject).collect(),
            unresponsive,
        }
    }

    /// Returns how often each limit denied the subject with this hash, where the subject is listed
    /// as an offender.
    pub async fn subject_denials(self, lookback: Lookback, hash: u64) -> Vec<Offender> {
        self.merged_offenders(PeerRequest::Denials(lookback, hash), Ranking::Denied).await.value
    }

    async fn merged_offenders(
        self,
        request: PeerRequest,
        ranking: Ranking,
    ) -> ClusterResult<Vec<Offender>> {
        let ClusterResult { value, unresponsive } = self.query_all(request).await;
        let lists = value.into_values().filter_map(|peer_response| match peer_response {
            PeerResponse::Offenders(list) => Some(list),
            _ => None,
        });
        let mut value = TopList::merge(ranking, &lists.collect::<Vec<_>>()).offenders;

        // A new policy may have removed a limit or changed its keys.
        let loaded = self.core.policy.load();
        let limits: BTreeMap<_, _> =
            loaded.policy.api_limits().map(|(_, limit)| (limit.id, limit)).collect();
        value.retain(|Offender { key, subject, .. }| {
            RedisLimiter::from_limit(subject.limit()).is_some()
                || limits
                    .get(&subject.limit())
                    .is_some_and(|limit| subject.key(limit).short() == *key)
        });
        ClusterResult { value, unresponsive }
    }
}
