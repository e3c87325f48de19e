//! The batcher's part in [early replies](crate::early).

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftStateMachine;

use crate::early::{ClockPair, EarlyReplies, EarlyReplyPermit};
use crate::timing::tick::TickInstant;
use crate::types::{TypeConfig, since_quorum_ack};

use super::Batcher;

impl<SM: RaftStateMachine<TypeConfig>> Batcher<SM> {
    pub(crate) fn with_early_replies(self, early_replies: Option<Arc<EarlyReplies>>) -> Self {
        if early_replies.is_some() {
            // A leader that is deposed must withdraw its offer at once. The task ends with Raft.
            let mut roles = self.raft.server_metrics();
            let proposals = Arc::clone(&self.proposals);
            tokio::spawn(async move {
                while roles.changed().await.is_ok() {
                    proposals.wake.notify_one();
                }
            });
        }
        Self { early_replies, ..self }
    }

    /// Whether there are records that must reach the log as they are, and in their order.
    pub(super) fn has_backlog(&self) -> bool {
        self.early_replies.as_ref().is_some_and(|early_replies| early_replies.has_backlog())
    }

    /// Renews the offer to workers if `can_commit`, and else withdraws it.
    pub(super) fn renew_early_permit(&mut self, can_commit: impl FnOnce() -> bool) {
        if let Some(early_replies) = self.early_replies.clone() {
            early_replies.set_permit(can_commit().then(|| self.early_permit()).flatten());
        }
    }

    fn early_permit(&mut self) -> Option<EarlyReplyPermit> {
        // For one election timeout, another candidate of the same election may still depose this
        // leader. If it replied early meanwhile, one failover could lose the replies of two
        // leaders.
        let contested_nanos = self.proposals.timing().election.as_nanos() as u64;
        if self.clocks.raw() < self.last_election.ready_at + contested_nanos {
            return None;
        }

        let leader_state =
            self.leader_state.as_mut().filter(|leader_state| !leader_state.is_backdating)?;
        let clock_pair =
            ClockPair { since_boot: self.clocks.since_boot(), instant: TickInstant::now() };
        let confirmed_at = if self.raft.voter_ids().count() == 1 {
            clock_pair.since_boot
        } else {
            let age = since_quorum_ack(&self.raft.as_leader().ok()?)?;
            leader_state
                .quorum_ack
                .boot_time_at(clock_pair.instant.checked_sub(age)?, clock_pair)?
        };

        let raw = self.clocks.raw();
        Some(EarlyReplyPermit {
            shared: Arc::clone(&leader_state.evaluation.shared),
            now: self.proposals.applied().now.advanced_to(leader_state.stamper.now(raw)),
            raw,
            valid_until: confirmed_at + self.proposals.timing().election.as_nanos() as u64,
        })
    }

    /// Queues the records of workers if they are due, or if an entry is made anyway. They go before
    /// the other proposals, so that a backup has all that was answered before it was asked for.
    pub(super) fn enqueue_buffered(&mut self) {
        let Some(early_replies) = &self.early_replies else { return };
        let Some(leader_state) = &mut self.leader_state else { return };
        if early_replies.due_in().is_some_and(|nanos| nanos == 0 || !leader_state.queue.is_empty())
        {
            leader_state.enqueue_buffered(&self.proposals);
        }
    }
}
