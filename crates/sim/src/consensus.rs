//! Connects the real service to a simulated node, so that requests take their full path. Batches
//! with an unknown outcome are reported to the oracle.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tollkeeper_cluster::{ClusterNode, EarlyReplies, Host};
use tollkeeper_engine::batch::{ANY_POLICY, CommandBatch, LogHealth, SubmitError};
use tollkeeper_engine::billing::totals::LastResponse;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading};
use tollkeeper_engine::shares::FlushWait;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};
use tollkeeper_redis::early::{
    CommitStatus, CommitTicket, ConfirmFuture, EarlyReplyStore, ReplyTiming,
};
use tollkeeper_service::{BatchReply, Consensus, Peers};

use super::history::SharedOracle;
use super::host::SimHost;

/// The service's interface to the log. The references are weak because the cluster node owns the
/// service, and a crash must drop both.
pub(super) struct SimConsensus {
    pub(super) node: Weak<ClusterNode>,
    pub(super) early_replies: Option<WeakEarlyReplies>,
    pub(super) host: Weak<SimHost>,
    pub(super) oracle: SharedOracle,
}

/// A weak reference, so that the service does not keep its node alive.
pub(super) struct WeakEarlyReplies(pub(super) Weak<EarlyReplies>);

impl EarlyReplyStore for WeakEarlyReplies {
    fn evaluate(
        &self,
        units: &[u8],
        bytes_max: &dyn Fn() -> u64,
        answer: &mut Vec<u8>,
    ) -> Option<ReplyTiming> {
        self.0.upgrade().unwrap().evaluate(units, bytes_max, answer)
    }

    fn commit_status(&self, ticket: CommitTicket) -> Option<CommitStatus> {
        self.0.upgrade().unwrap().commit_status(ticket)
    }

    fn confirm(&self, ticket: CommitTicket) -> ConfirmFuture<'_> {
        Box::pin(async move { self.0.upgrade().unwrap().confirm(ticket).await })
    }
}

impl SimConsensus {
    fn cluster_node(&self) -> Arc<ClusterNode> {
        self.node.upgrade().unwrap()
    }

    /// Translates the service's policy version to the simulation's policy number. Returns 0, which
    /// is always stale, if the policy is no longer loaded.
    fn policy_number(&self, version: u64) -> u64 {
        if version == ANY_POLICY {
            return version;
        }
        let host = self.host.upgrade().unwrap();
        if host.service().loaded().policy.log_version() == version {
            host.policy_version()
        } else {
            0
        }
    }
}

impl Peers for SimConsensus {
    fn connectivity(&self) -> BTreeMap<u64, bool> {
        self.cluster_node().connectivity()
    }

    fn node(&self) -> u64 {
        self.cluster_node().proposals.node()
    }

    fn other_leader(&self) -> Option<u64> {
        self.cluster_node().leader().filter(|leader| *leader != self.node())
    }

    fn incarnation_of(&self, node: u64) -> Option<u64> {
        self.cluster_node().incarnation_of(node)
    }

    fn last_response(&self, node: u64) -> Option<LastResponse> {
        self.cluster_node().last_response(node)
    }

    fn report_flushed_until(&self, second: u32) {
        self.cluster_node().report_flushed_until(second);
    }

    fn is_removed(&self) -> bool {
        self.cluster_node().is_removed()
    }

    fn is_in_contact(&self) -> bool {
        self.cluster_node().is_in_contact()
    }
}

impl Consensus for SimConsensus {
    fn submit(
        &self,
        batch: &CommandBatch,
        policy: u64,
        within: Option<u64>,
        flush_wait: Option<FlushWait>,
    ) -> BatchReply {
        let reply = self.cluster_node().share_holder.submit(
            batch,
            self.policy_number(policy),
            within,
            flush_wait,
        );
        let host = self.host.upgrade().unwrap();
        let node = host.node;
        if host.has_waiters {
            let mut oracle = self.oracle.lock().unwrap();
            let now = oracle.now;
            let checked = oracle.waits.on_submit(node, batch, now);
            oracle.require(checked);
        }
        let (batch, oracle, (sender, receiver)) =
            (batch.clone(), self.oracle.clone(), oneshot::channel());
        tokio::spawn(async move {
            let result = reply.await.unwrap_or(Err(SubmitError::UnknownOutcome));
            let is_unknown = matches!(result, Err(SubmitError::UnknownOutcome));
            oracle.lock().unwrap().waits.on_outcome(node, &batch, is_unknown);
            if is_unknown {
                oracle.lock().unwrap().local_fallback.on_unknown_outcome(&batch);
            }
            let _ = sender.send(result);
        });
        receiver
    }

    fn try_allow(
        &self,
        charges: &[Charge],
        policy: u64,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Option<Decision> {
        self.cluster_node().share_holder.try_allow(
            charges,
            self.policy_number(policy),
            now,
            readings,
        )
    }

    fn submit_without_reply(&self, batch: &CommandBatch, policy: u64) {
        self.cluster_node().proposals.submit_without_reply(batch, self.policy_number(policy));
    }

    fn early_store(&self) -> Option<&dyn EarlyReplyStore> {
        Some(self.early_replies.as_ref()?)
    }

    fn count_shortcuts(&self, _: u64) {}

    fn log_health(&self, within: Option<Nanos>) -> LogHealth {
        self.cluster_node().proposals.log_health(within)
    }

    fn proposal_timeout(&self) -> Duration {
        self.cluster_node().proposal_timeout()
    }

    fn system_clock(&self) -> UtcTime {
        self.cluster_node().proposals.wall_clock()
    }

    fn has_caught_up(&self) -> bool {
        self.cluster_node().proposals.has_caught_up()
    }

    fn unflushed(&self, charge: &Charge) -> u64 {
        self.cluster_node().share_holder.unflushed(charge)
    }
}
