//! The batcher's side of early replies: it renews the permit, and queues buffered records.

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
            // A deposed leader must withdraw its permit at once, so wake the batcher on every
            // change of role. The task ends when Raft stops.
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

    /// Returns whether there are effects records that must reach the log unchanged and in order,
    /// because early replies may depend on them.
    pub(super) fn has_backlog(&self) -> bool {
        self.early_replies.as_ref().is_some_and(|early_replies| early_replies.has_backlog())
    }

    /// Renews the permit, or withdraws it if `can_commit` returns false.
    pub(super) fn renew_early_permit(&mut self, can_commit: impl FnOnce() -> bool) {
        if let Some(early_replies) = self.early_replies.clone() {
            early_replies.set_permit(can_commit().then(|| self.early_permit()).flatten());
        }
    }

    fn early_permit(&mut self) -> Option<EarlyReplyPermit> {
        // For one election timeout, another candidate from the same election may still depose this
        // leader. Replying early during that time could make one failover lose the replies of two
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

    /// Queues the workers' buffered records if they are due, or if an entry is about to be proposed
    /// anyway.
    ///
    /// The records go ahead of other batches, so that a backup includes every write that was
    /// acknowledged before the backup was requested.
    pub(super) fn enqueue_buffered(&mut self) {
        let Some(early_replies) = &self.early_replies else { return };
        let Some(leader_state) = &mut self.leader_state else { return };
        if early_replies.due_in().is_some_and(|nanos| nanos == 0 || !leader_state.queue.is_empty())
        {
            leader_state.enqueue_buffered(&self.proposals);
        }
    }
}
